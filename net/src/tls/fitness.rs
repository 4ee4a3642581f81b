//! Whether peers would accept a process's own certificate.
//!
//! A process sees only its own settings, and its peers may have others: another CA file, or no need for its status
//! port. A *flaw* therefore does not stop a start, which warns of it. A reload must not add one.

use super::allowed_names;
use super::common_name::user_of;
use super::config::TlsConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use std::collections::BTreeMap;

/// A reason for which connections may fail.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flaw {
    SkippedCertificate,
    Distrusted,
    NoServerUsage,
    NotAllowed,
    NotANode,
    Host(String),
}

/// Flaws with their descriptions.
pub(super) type Flaws = BTreeMap<Flaw, String>;

/// What the certificate of a node or a PD member must show.
#[derive(Default)]
pub(super) struct ServerIdentity {
    /// `security.authorization.nodes`; empty without authorization.
    pub(super) nodes: Vec<String>,
    /// The advertised hosts.
    pub(super) hosts: Vec<String>,
}

impl ServerIdentity {
    /// Checks the names in a certificate.
    pub(super) fn flaws(&self, config: &TlsConfig, certificate: &CertificateDer<'_>) -> Flaws {
        let mut flaws = Flaws::new();
        let mut add = |flaw, why: String| flaws.insert(flaw, format!("{}: {why}", config.cert_path.display()));
        if !config.cert_allowed_cn.is_empty()
            && let Err(error) = allowed_names::check(&config.cert_allowed_cn, certificate)
        {
            add(Flaw::NotAllowed, format!("peers would refuse it: {error}"));
        }
        if !self.nodes.is_empty()
            && let Err(why) = check_node(&self.nodes, certificate)
        {
            add(Flaw::NotANode, why);
        }
        for host in self.hosts.iter().filter(|host| !has_host(certificate, host)) {
            add(Flaw::Host(host.clone()), format!("its subjectAltName lacks the advertised host {host}; add the host"));
        }
        flaws
    }
}

/// Fails unless the user of the certificate is one of `nodes`.
pub(super) fn check_node(nodes: &[String], certificate: &[u8]) -> Result<(), String> {
    let user = user_of(certificate).map_err(|why| format!("authorization finds no user in it: {why}"))?;
    if nodes.contains(&user) {
        return Ok(());
    }
    Err(format!(
        "security.authorization.nodes lacks {user:?}, its common name, so the cluster would refuse this process; add \
         the name on all nodes and PD members"
    ))
}

fn has_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let parsed = ParsedCertificate::try_from(certificate).ok().zip(ServerName::try_from(host).ok());
    parsed.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}

/// Returns the host of `host:port` or of a URL.
pub(super) fn host_of(address: &str) -> &str {
    let authority = address.rsplit("://").next().unwrap_or(address);
    authority.rsplit_once(':').map_or(authority, |(host, _)| host).trim_matches(['[', ']'])
}
