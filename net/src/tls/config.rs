//! Loads certificate files into rustls configurations.

use super::allowed_names::AllowedNames;
use super::certificate::{self, Expiry};
use super::explain;
use super::fitness::{self, Flaw, Flaws};
use super::pem::{self, PemFile};
use super::reload::Tls;
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, ClientConfig, Error, InconsistentKeys, RootCertStore, ServerConfig};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// TiKV's `security.*` settings. TLS is off if all of them are empty.
///
/// The files are in PEM format. A node uses one certificate as both server and client, so an extended key usage must
/// allow `serverAuth` and `clientAuth`. The node's hosts must be subject alternative names (DNS or IP); host
/// verification ignores the common name. ECDSA keys cost much less CPU per connection than RSA keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// `ca-path`: the CA certificates that are trusted for both servers and clients.
    pub ca_path: PathBuf,
    /// `cert-path`: this process's certificate, followed by any intermediate certificates.
    pub cert_path: PathBuf,
    /// `key-path`: the certificate's private key (PKCS #8, PKCS #1 or SEC 1).
    pub key_path: PathBuf,
    /// `cert-allowed-cn`: a client is accepted only if its certificate's common name or one of its DNS names is exactly
    /// one of these. If the list is empty, any client with a certificate from the CA is accepted.
    pub cert_allowed_cn: Vec<String>,
}

/// An error in loading certificates.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum TlsError {
    /// Only some of the paths are set.
    #[error("ca-path, cert-path and key-path must be set together, but {0} is empty")]
    Incomplete(&'static str),
    /// A file cannot be read.
    #[error("{}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// A file has invalid contents.
    #[error("{}: {reason}", path.display())]
    Invalid { path: PathBuf, reason: String },
    /// New files would make connections fail that work with the current ones.
    #[error("{0}")]
    Unfit(String),
    /// A certificate is valid only from `not_before`, in seconds since the Unix epoch.
    #[error("{}: {reason}", path.display())]
    NotYetValid { path: PathBuf, reason: String, not_before: u64 },
}

impl TlsError {
    pub(super) fn invalid(path: &Path, reason: impl ToString) -> TlsError {
        TlsError::Invalid { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// The server and client configurations from one load of the files.
#[derive(Clone)]
pub(super) struct RustlsConfigs {
    pub(super) server: Arc<ServerConfig>,
    pub(super) http1_client: Arc<ClientConfig>,
    pub(super) http2_client: Arc<ClientConfig>,
    pub(super) expiry: Expiry,
    pub(super) certificate: CertificateDer<'static>,
    /// The flaws that do not depend on the certificate's names.
    pub(super) flaws: Flaws,
}

/// The protocol that a client speaks. It offers no other, because a server may hold it to its offer.
#[derive(Clone, Copy)]
pub(crate) enum Alpn {
    Http1,
    Http2,
}

impl Alpn {
    fn name(self) -> Vec<u8> {
        match self {
            Alpn::Http1 => b"http/1.1".to_vec(),
            Alpn::Http2 => b"h2".to_vec(),
        }
    }
}

impl TlsConfig {
    /// Returns whether any setting is non-empty.
    pub fn is_enabled(&self) -> bool {
        *self != TlsConfig::default()
    }

    /// Returns the settings as command-line flags for a `basalt pd`, `ctl` or `perf` child process.
    pub fn flags(&self) -> Vec<OsString> {
        let paths = [("--cacert", &self.ca_path), ("--cert", &self.cert_path), ("--key", &self.key_path)];
        let set = paths.into_iter().filter(|(_, path)| !path.as_os_str().is_empty());
        let mut flags: Vec<OsString> = set.flat_map(|(name, path)| [name.into(), path.into()]).collect();
        if !self.cert_allowed_cn.is_empty() {
            flags.extend(["--cert-allowed-cn".into(), self.cert_allowed_cn.join(",").into()]);
        }
        flags
    }

    /// Loads the files, or returns `None` if TLS is off. This blocks, so call it at startup or on the blocking pool.
    ///
    /// # Errors
    /// Fails if a path is missing, if a file is unreadable or invalid, or if a certificate is not valid now.
    pub fn load(self) -> Result<Option<Tls>, TlsError> {
        if !self.is_enabled() {
            return Ok(None);
        }
        let paths = [("ca-path", &self.ca_path), ("cert-path", &self.cert_path), ("key-path", &self.key_path)];
        match paths.iter().find(|(_, path)| path.as_os_str().is_empty()) {
            Some((name, _)) => Err(TlsError::Incomplete(name)),
            None => Tls::load(self).map(Some),
        }
    }

    pub(super) fn paths(&self) -> [&Path; 3] {
        [&self.ca_path, &self.cert_path, &self.key_path]
    }

    /// Fails unless the certificate's common name is one of `nodes`. An unreadable file is left to
    /// [`load`](Self::load). Blocks.
    pub fn check_node(&self, nodes: &[String]) -> Result<(), TlsError> {
        let Ok(chain) = pem::certificates(&self.cert_path) else { return Ok(()) };
        fitness::check_node(nodes, &chain[0]).map_err(|why| TlsError::invalid(&self.cert_path, why))
    }

    /// Reads and validates the files.
    pub(super) fn build_configs(&self) -> Result<RustlsConfigs, TlsError> {
        let [ca, cert, key] = self.paths().map(PemFile::read);
        let files = [ca?, cert?, key?];
        self.build_from(&files.each_ref().map(PemFile::normalized)).or_else(|error| {
            // A bad certificate that earlier releases have skipped must not stop a start.
            let Ok(mut configs) = self.build_from(&files) else { return Err(error) };
            configs.flaws.insert(Flaw::SkippedCertificate, error.to_string());
            Ok(configs)
        })
    }

    fn build_from(&self, [ca, cert, key]: &[PemFile<'_>; 3]) -> Result<RustlsConfigs, TlsError> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let clock: Arc<dyn TimeProvider> = Arc::new(Clock);
        let (authorities, chain) = (ca.certificates()?, cert.certificates()?);
        let now = executor::unix_time().seconds();
        let expiry = certificate::check((&self.cert_path, &chain), (&self.ca_path, &authorities), now)?;
        let roots = Arc::new(self.root_store(authorities)?);
        let (key, certificate) = (key.private_key()?, chain[0].clone());

        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let verifier = verifier.build().map_err(|error| TlsError::invalid(&self.ca_path, error))?;
        let mut flaws = self.chain_flaws(&chain, &roots, &*verifier, now);
        flaws.extend(ca.skipped().or_else(|| cert.skipped()).map(|why| (Flaw::SkippedCertificate, why.to_string())));
        let verifier: Arc<dyn ClientCertVerifier> = match self.cert_allowed_cn.as_slice() {
            [] => verifier,
            names => Arc::new(AllowedNames::new(verifier, names.to_vec())),
        };
        let mut server = ServerConfig::builder_with_details(Arc::clone(&provider), Arc::clone(&clock))
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::invalid(&self.cert_path, error))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(|error| self.unusable_pair(&error))?;
        server.alpn_protocols = vec![Alpn::Http2.name(), Alpn::Http1.name()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let mut client = ClientConfig::builder_with_details(provider, clock)
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::invalid(&self.cert_path, error))?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key.clone_key())
            .map_err(|error| self.unusable_pair(&error))?;
        client.resumption = Resumption::disabled();
        let [http1_client, http2_client] = [Alpn::Http1, Alpn::Http2].map(|protocol| {
            client.alpn_protocols = vec![protocol.name()];
            Arc::new(client.clone())
        });
        Ok(RustlsConfigs { server: Arc::new(server), http1_client, http2_client, expiry, certificate, flaws })
    }

    /// Verifies the process's chain as a peer with the same CA file would.
    fn chain_flaws(
        &self,
        chain: &[CertificateDer<'_>],
        roots: &RootCertStore,
        verifier: &dyn ClientCertVerifier,
        now: u64,
    ) -> Flaws {
        use CertificateError::{InvalidPurpose, InvalidPurposeContext};
        let time = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
        let as_client = verifier.verify_client_cert(&chain[0], &chain[1..], time).err();
        let as_server = ParsedCertificate::try_from(&chain[0])
            .and_then(|own| verify_server_cert_signed_by_trust_anchor(&own, roots, &chain[1..], time, algorithms))
            .err()
            .filter(|error| matches!(error, Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. })));
        let describe = |(flaw, error): (Flaw, Option<Error>)| {
            let why = match error? {
                Error::InvalidCertificate(defect) => explain::of_certificate(&defect),
                other => other.to_string(),
            };
            Some((flaw, format!("{}: peers would refuse it: {why}", self.cert_path.display())))
        };
        [(Flaw::Distrusted, as_client), (Flaw::NoServerUsage, as_server)].into_iter().filter_map(describe).collect()
    }

    fn root_store(&self, authorities: Vec<CertificateDer<'static>>) -> Result<RootCertStore, TlsError> {
        let mut store = RootCertStore::empty();
        for certificate in authorities {
            store.add(certificate).map_err(|error| TlsError::invalid(&self.ca_path, error))?;
        }
        Ok(store)
    }

    fn unusable_pair(&self, error: &Error) -> TlsError {
        match error {
            Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                let key = self.key_path.display();
                TlsError::invalid(&self.cert_path, format!("the certificate does not match the key in {key}"))
            }
            Error::InvalidCertificate(defect) => {
                TlsError::invalid(&self.cert_path, format!("invalid certificate: {}", explain::of_certificate(defect)))
            }
            _ => TlsError::invalid(
                &self.key_path,
                format!("the key is malformed or unsupported; {}", explain::KEY_TYPES),
            ),
        }
    }
}

/// Checks certificate validity periods against the executor's clock.
#[derive(Debug)]
struct Clock;

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(executor::unix_time().seconds())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::Authority;

    #[test]
    fn empty_settings_disable_tls_and_partial_settings_fail() {
        assert!(TlsConfig::default().load().expect("no file is needed").is_none());
        let valid = Authority::new().node("node").config(&[]);
        let error_after = |change: fn(&mut TlsConfig)| {
            let mut config = valid.clone();
            change(&mut config);
            config.load().expect_err("incomplete").to_string()
        };
        assert!(error_after(|config| config.ca_path = PathBuf::new()).contains("ca-path is empty"));
        assert!(error_after(|config| config.cert_path = PathBuf::new()).contains("cert-path is empty"));
        assert!(error_after(|config| config.key_path = PathBuf::new()).contains("key-path is empty"));
        let only_names = TlsConfig { cert_allowed_cn: vec!["tidb".to_owned()], ..TlsConfig::default() };
        assert!(only_names.load().expect_err("names without TLS").to_string().contains("ca-path is empty"));
    }

    #[test]
    fn errors_name_the_invalid_file_and_the_reason() {
        let authority = Authority::new();
        let (node, other) = (authority.node("node"), authority.node("other"));
        let valid = node.config(&[]);
        let error_of = |config: TlsConfig| config.load().expect_err("invalid").to_string();
        let missing = TlsConfig { ca_path: "/nonexistent/ca.pem".into(), ..valid.clone() };
        assert!(error_of(missing).starts_with("/nonexistent/ca.pem: "), "names the missing file");
        let swapped = TlsConfig { cert_path: valid.key_path.clone(), ..valid.clone() };
        assert!(error_of(swapped).contains("no certificate found"));
        let swapped = TlsConfig { key_path: valid.ca_path.clone(), ..valid.clone() };
        assert!(error_of(swapped).contains("no private key found"));
        let foreign = TlsConfig { key_path: other.config(&[]).key_path, ..valid.clone() };
        assert!(error_of(foreign).contains("does not match the key in"));
        assert!(valid.load().expect("valid files").is_some());
    }
}
