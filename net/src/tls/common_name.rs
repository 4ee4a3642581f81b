//! The common name of a certificate, which is its user.

use super::allowed_names::text;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::path::Path;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;

/// Returns the common name of a DER certificate, if it has exactly one.
pub(super) fn common_name(certificate: &[u8]) -> Option<String> {
    let subject = Certificate::from_der(certificate).ok()?.tbs_certificate.subject;
    let mut names = subject.0.iter().flat_map(|part| part.0.iter()).filter(|attribute| attribute.oid == COMMON_NAME);
    text(&names.next()?.value).filter(|_| names.next().is_none())
}

/// Returns the user of the first certificate in a PEM file, which is empty if that has no single common name. Returns
/// `None` if the file has no certificate. Blocks.
pub fn user_of_certificate(path: &Path) -> Option<String> {
    Some(common_name(&CertificateDer::from_pem_file(path).ok()?).unwrap_or_default())
}
