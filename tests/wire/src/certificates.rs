//! Certificate files for a cluster, and the switch that runs whole suites over mutual TLS.
//!
//! With `BASALT_TLS=1`, the harness and every process that it starts use mutual TLS on all ports. The shared
//! certificate is valid for 127.0.0.1 only.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use tikv_client::Config;

use crate::process::binary;

pub use crate::authority::Authority;
pub use test_certificates::Identity;

/// Common name of the shared certificate.
const SHARED_NAME: &str = "basalt";

/// The TLS files and settings of a process.
#[derive(Clone, Debug)]
pub struct Certificates {
    /// The CA certificate.
    pub ca: PathBuf,
    /// The certificate that every process presents.
    pub cert: PathBuf,
    /// The private key of `cert`.
    pub key: PathBuf,
    /// Allowed common names. An empty list allows every certificate that the CA signed.
    pub allowed: Vec<String>,
}

impl Certificates {
    /// Returns the TLS flags for `basalt pd`, `ctl` and `perf`.
    pub fn flags(&self) -> Vec<String> {
        let files = [("--cacert", &self.ca), ("--cert", &self.cert), ("--key", &self.key)];
        let mut flags: Vec<String> =
            files.iter().flat_map(|(name, path)| [(*name).to_string(), path.display().to_string()]).collect();
        if !self.allowed.is_empty() {
            flags.extend(["--cert-allowed-cn".to_string(), self.allowed.join(",")]);
        }
        flags
    }

    /// Returns the `[security]` section of a node's configuration.
    pub(crate) fn section(&self) -> String {
        format!(
            "[security]\nca-path = {:?}\ncert-path = {:?}\nkey-path = {:?}\ncert-allowed-cn = {:?}\n",
            self.ca, self.cert, self.key, self.allowed
        )
    }

    /// Returns the same settings as environment variables: configuration keys for nodes, flag names for the other
    /// roles.
    pub(crate) fn environment(&self) -> Vec<(&'static str, OsString)> {
        let allowed = OsString::from(self.allowed.join(","));
        vec![
            ("BASALT_SECURITY__CA_PATH", self.ca.clone().into()),
            ("BASALT_SECURITY__CERT_PATH", self.cert.clone().into()),
            ("BASALT_SECURITY__KEY_PATH", self.key.clone().into()),
            ("BASALT_SECURITY__CERT_ALLOWED_CN", allowed.clone()),
            ("BASALT_CACERT", self.ca.clone().into()),
            ("BASALT_CERT", self.cert.clone().into()),
            ("BASALT_KEY", self.key.clone().into()),
            ("BASALT_CERT_ALLOWED_CN", allowed),
        ]
    }

    /// Reads the CA certificate and the identity that the files hold now.
    pub(crate) fn read(&self) -> (String, Identity) {
        let read = |path: &Path| std::fs::read_to_string(path).expect("a certificate file");
        (read(&self.ca), Identity { certificate: read(&self.cert), key: read(&self.key) })
    }
}

/// Returns the shared certificates under `BASALT_TLS=1`, otherwise `None`.
pub fn shared() -> Option<&'static Certificates> {
    static SHARED: OnceLock<Option<Certificates>> = OnceLock::new();
    let is_on = || std::env::var("BASALT_TLS").is_ok_and(|value| value == "1");
    SHARED.get_or_init(|| is_on().then(shared_files)).as_ref()
}

/// Creates the files next to the binary, once for all test programs.
fn shared_files() -> Certificates {
    let dir = binary().with_file_name("test-certificates");
    if !dir.exists() {
        let authority = Authority::new("authority of the tests");
        let fresh = dir.with_file_name(format!("test-certificates.{}", std::process::id()));
        authority.write(&fresh, &authority.sign(SHARED_NAME, false), &[]);
        // If another program won the race, use its files.
        if std::fs::rename(&fresh, &dir).is_err() {
            std::fs::remove_dir_all(&fresh).expect("the temporary directory");
        }
    }
    Certificates {
        ca: dir.join("ca.pem"),
        cert: dir.join("cert.pem"),
        key: dir.join("key.pem"),
        allowed: vec![SHARED_NAME.to_string()],
    }
}

/// Returns the URL scheme of the ports: `http` or `https`.
pub fn scheme() -> &'static str {
    if shared().is_some() { "https" } else { "http" }
}

/// Adds the shared certificates, if any, to a `tikv-client` configuration.
pub fn with_shared_tls(config: Config) -> Config {
    match shared() {
        Some(files) => config.with_security(&files.ca, &files.cert, &files.key),
        None => config,
    }
}
