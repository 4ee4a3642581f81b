//! What a certificate says about itself, and the checks of a process's own certificates.
//!
//! rustls checks only a peer's certificate. A process would start with one of its own that every peer refuses.

use super::config::TlsError;
use super::explain;
use super::pem::certificates;
use rustls::pki_types::CertificateDer;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5912::{ID_EC_PUBLIC_KEY, SECP_256_R_1, SECP_384_R_1, SECP_521_R_1};
use x509_cert::der::{DateTime, Decode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, SubjectAltName};
use x509_cert::spki::{ObjectIdentifier, SubjectPublicKeyInfoOwned};
use x509_cert::{Certificate, Version};

/// The contents of a certificate. Times are in seconds since the Unix epoch.
#[derive(Clone, Debug)]
pub struct CertificateInfo {
    /// The subject, in the form of RFC 4514.
    pub subject: String,
    /// The issuer, in the same form.
    pub issuer: String,
    /// The subject's first common name, or an empty string.
    pub common_name: String,
    /// The DNS names and IP addresses that it is valid for.
    pub hosts: Vec<String>,
    /// The start of its validity.
    pub not_before: u64,
    /// The end of its validity.
    pub not_after: u64,
    /// Whether it may sign other certificates.
    pub is_ca: bool,
    /// The public key, without its algorithm.
    pub public_key: Vec<u8>,
    is_version_3: bool,
    /// Why rustls cannot use the public key.
    key_defect: Option<&'static str>,
}

/// When the certificates in use expire, in seconds since the Unix epoch. `None` if they cannot be parsed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiry {
    /// The first of the process's certificate and its intermediates.
    pub certificate: Option<u64>,
    /// The CA that has signed them.
    pub ca: Option<u64>,
}

impl CertificateInfo {
    /// Reads the first certificate of a PEM file. This blocks.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has no valid certificate.
    pub fn read(path: &Path) -> Result<CertificateInfo, TlsError> {
        let first = certificates(path)?.first().and_then(CertificateInfo::parse);
        first.ok_or_else(|| TlsError::invalid(path, "failed to parse the certificate"))
    }

    fn parse(der: &CertificateDer<'_>) -> Option<CertificateInfo> {
        let certificate = Certificate::from_der(der).ok()?;
        let certificate = certificate.tbs_certificate();
        let mut subject = certificate.subject().iter();
        let common_name = subject.find(|attribute| attribute.oid == COMMON_NAME).map(|name| name.value.value());
        let names = certificate.get_extension::<SubjectAltName>().ok()?.into_iter().flat_map(|(_, names)| names.0);
        let key = certificate.subject_public_key_info();
        Some(CertificateInfo {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            common_name: String::from_utf8_lossy(common_name.unwrap_or_default()).into(),
            hosts: names.filter_map(host).collect(),
            not_before: certificate.validity().not_before.to_unix_duration().as_secs(),
            not_after: certificate.validity().not_after.to_unix_duration().as_secs(),
            is_ca: certificate.get_extension::<BasicConstraints>().ok()?.is_some_and(|(_, constraints)| constraints.ca),
            public_key: key.subject_public_key.raw_bytes().to_vec(),
            is_version_3: certificate.version() == Version::V3,
            key_defect: key_defect(key),
        })
    }

    fn check(&self, path: &Path, now: u64) -> Result<(), TlsError> {
        if let Some(what) = self.key_defect {
            Err(self.defect(path, what))
        } else if now > self.not_after {
            Err(self.defect(path, &explain::expired(self.not_after)))
        } else if now < self.not_before {
            let reason = format!("the certificate {} {}", self.subject, explain::not_yet_valid(self.not_before));
            Err(TlsError::NotYetValid { path: path.to_owned(), reason, not_before: self.not_before })
        } else {
            Ok(())
        }
    }

    fn defect(&self, path: &Path, what: &str) -> TlsError {
        TlsError::invalid(path, format!("the certificate {} {what}", self.subject))
    }
}

fn key_defect(key: &SubjectPublicKeyInfoOwned) -> Option<&'static str> {
    const UNCOMPRESSED: u8 = 4;
    if key.algorithm.oid != ID_EC_PUBLIC_KEY {
        return None;
    }
    match key.algorithm.parameters.as_ref().and_then(|curve| curve.decode_as::<ObjectIdentifier>().ok()) {
        Some(curve) if ![SECP_256_R_1, SECP_384_R_1, SECP_521_R_1].contains(&curve) => Some(explain::CURVE),
        Some(_) if key.subject_public_key.raw_bytes().first() == Some(&UNCOMPRESSED) => None,
        _ => Some(explain::KEY_FORM),
    }
}

fn host(name: GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(address) => {
            let v4 = <[u8; 4]>::try_from(address.as_bytes()).map(IpAddr::from);
            Some(v4.or_else(|_| <[u8; 16]>::try_from(address.as_bytes()).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}

/// Formats a time as in RFC 3339.
pub(super) fn format_time(seconds: u64) -> String {
    DateTime::from_unix_duration(Duration::from_secs(seconds))
        .map_or_else(|_| seconds.to_string(), |time| time.to_string())
}

/// Checks the certificates of two files, and returns when they expire. It skips those that it cannot parse, because
/// rustls is less strict about their encoding.
///
/// During a rotation, the CA file also holds other CAs, which may have expired. Only those that have signed the chain
/// count, and one of them must be valid.
pub(super) fn check(
    (cert_path, chain): (&Path, &[CertificateDer<'_>]),
    (ca_path, authorities): (&Path, &[CertificateDer<'_>]),
    now: u64,
) -> Result<Expiry, TlsError> {
    match chain.first().and_then(CertificateInfo::parse) {
        Some(leaf) if !leaf.is_version_3 => return Err(leaf.defect(cert_path, explain::VERSION_1)),
        Some(leaf) if leaf.is_ca => return Err(leaf.defect(cert_path, explain::CA_AS_LEAF)),
        _ => {}
    }
    let [chain, mut authorities] =
        [chain, authorities].map(|all| all.iter().filter_map(CertificateInfo::parse).collect::<Vec<_>>());
    chain.iter().try_for_each(|certificate| certificate.check(cert_path, now))?;
    let has_signed = |ca: &CertificateInfo| chain.iter().any(|certificate| certificate.issuer == ca.subject);
    if authorities.iter().any(has_signed) {
        authorities.retain(has_signed);
    }
    let best = authorities.iter().max_by_key(|ca| (ca.check(ca_path, now).is_ok(), ca.not_after));
    best.map_or(Ok(()), |ca| ca.check(ca_path, now))?;
    let certificate = chain.iter().map(|certificate| certificate.not_after).min();
    Ok(Expiry { certificate, ca: best.map(|ca| ca.not_after) })
}
