//! TLS flags, with the names of PD and `pd-ctl`. Nodes use TiKV's `security.*` keys instead.

use std::path::PathBuf;

/// The TLS flags. Set all three files or none. Explicit IDs avoid clashes with subcommand arguments such as `key`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct SecurityArgs {
    /// Trusted CA certificates (PEM). With --cert and --key, all connections use mutual TLS.
    #[arg(id = "security-cacert", long = "cacert", value_name = "FILE", global = true, env = "BASALT_CACERT")]
    cacert: Option<PathBuf>,
    /// This process's certificate, followed by any intermediate certificates (PEM).
    #[arg(id = "security-cert", long = "cert", value_name = "FILE", global = true, env = "BASALT_CERT")]
    cert: Option<PathBuf>,
    /// Private key of the certificate (PEM).
    #[arg(id = "security-key", long = "key", value_name = "FILE", global = true, env = "BASALT_KEY")]
    key: Option<PathBuf>,
    /// Comma-separated names that client certificates may have. By default every certificate of the CA is accepted.
    #[arg(long, global = true, value_delimiter = ',', env = "BASALT_CERT_ALLOWED_CN")]
    cert_allowed_cn: Vec<String>,
}

impl SecurityArgs {
    /// Returns the TLS settings, with the value from `fallback` for each flag that is not set.
    pub fn or(self, fallback: net::TlsConfig) -> net::TlsConfig {
        let has_names = !self.cert_allowed_cn.is_empty();
        net::TlsConfig {
            ca_path: self.cacert.unwrap_or(fallback.ca_path),
            cert_path: self.cert.unwrap_or(fallback.cert_path),
            key_path: self.key.unwrap_or(fallback.key_path),
            cert_allowed_cn: if has_names { self.cert_allowed_cn } else { fallback.cert_allowed_cn },
        }
    }

    /// Returns the TLS settings.
    pub fn config(self) -> net::TlsConfig {
        self.or(net::TlsConfig::default())
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        security: SecurityArgs,
    }

    #[test]
    fn tls_settings_round_trip_through_flags() {
        let config = net::TlsConfig {
            ca_path: "/ca.pem".into(),
            cert_path: "/cert.pem".into(),
            key_path: "/key.pem".into(),
            cert_allowed_cn: vec!["tidb".into(), "pd".into()],
        };
        let arguments = [OsString::from("basalt")].into_iter().chain(config.flags());
        assert_eq!(Cli::parse_from(arguments).security.config(), config);
        assert!(net::TlsConfig::default().flags().is_empty());
    }
}
