//! Generates valid and invalid certificates for tests, and TLS client configurations that present them. It uses rustls
//! directly and is independent of `net`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};

/// A certificate authority (CA).
pub struct Authority {
    /// The CA's certificate.
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// The parameters of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct CertificateSpec<'a> {
    /// The common name (CN).
    pub common_name: &'a str,
    /// The DNS names and IP addresses that the certificate is valid for.
    pub hosts: &'a [&'a str],
    /// Whether the certificate has expired.
    pub is_expired: bool,
}

impl Default for CertificateSpec<'_> {
    fn default() -> Self {
        CertificateSpec { common_name: "node", hosts: &["localhost", "127.0.0.1"], is_expired: false }
    }
}

/// A certificate with its key, as PEM.
pub struct Identity {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl Authority {
    /// Creates a self-signed CA with a new key.
    ///
    /// # Panics
    /// If key generation or signing fails.
    pub fn new(name: &str) -> Authority {
        let mut params = CertificateParams::new([]).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("a certificate").pem();
        Authority { pem, issuer: Issuer::new(params, key) }
    }

    /// Issues a certificate with a new key.
    ///
    /// # Panics
    /// If a host is invalid, or key generation or signing fails.
    pub fn sign(&self, spec: &CertificateSpec<'_>) -> Identity {
        self.sign_until(spec, None)
    }

    /// Like [`sign`](Self::sign), for a certificate that expires after `lifetime`, rounded down to seconds.
    ///
    /// # Panics
    /// As [`sign`](Self::sign).
    pub fn sign_for(&self, spec: &CertificateSpec<'_>, lifetime: Duration) -> Identity {
        self.sign_until(spec, Some(SystemTime::now() + lifetime))
    }

    fn sign_until(&self, spec: &CertificateSpec<'_>, end: Option<SystemTime>) -> Identity {
        let hosts: Vec<_> = spec.hosts.iter().map(|&host| host.to_owned()).collect();
        let mut params = CertificateParams::new(hosts).expect("names");
        params.distinguished_name.push(DnType::CommonName, spec.common_name);
        params.not_after = end.map_or(params.not_after, Into::into);
        if spec.is_expired {
            (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2021, 1, 1));
        }
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate").pem();
        Identity { certificate, key: key.serialize_pem() }
    }

    /// Like [`client`], with this CA as the trust root.
    ///
    /// # Panics
    /// As [`client`].
    pub fn client(
        &self,
        identity: Option<&Identity>,
        versions: &[&'static SupportedProtocolVersion],
    ) -> Arc<ClientConfig> {
        client(&self.pem, identity, versions)
    }
}

impl Identity {
    /// Returns the certificate in DER form.
    ///
    /// # Panics
    /// If the certificate is not valid PEM.
    pub fn der(&self) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(self.certificate.as_bytes()).expect("PEM")
    }
}

/// Returns the configuration of a client that trusts `ca` (PEM) and presents `identity`, if any.
///
/// # Panics
/// If a certificate is invalid, or the key does not match its certificate.
pub fn client(
    ca: &str,
    identity: Option<&Identity>,
    versions: &[&'static SupportedProtocolVersion],
) -> Arc<ClientConfig> {
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_slice(ca.as_bytes()).expect("PEM")).expect("an authority");
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(versions)
        .expect("a version")
        .with_root_certificates(trusted);
    Arc::new(match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).expect("PEM");
            builder.with_client_auth_cert(vec![identity.der()], key).expect("the key matches the certificate")
        }
    })
}
