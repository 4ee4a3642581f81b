//! The common name of a certificate, which is its user.

use super::allowed_names::text;
use x509_cert::Certificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, ErrorKind, Tag, Tagged};

/// Returns the common name of a DER certificate, if it has exactly one.
pub(super) fn common_name(certificate: &[u8]) -> Option<String> {
    user_of(certificate).ok()
}

/// Like [`common_name`], with the cause and the remedy if there is none.
pub(super) fn user_of(certificate: &[u8]) -> Result<String, String> {
    let certificate = Certificate::from_der(certificate).map_err(|error| match error.kind() {
        ErrorKind::Value { tag: Tag::Integer } => "its serial number has more than 20 bytes; use a shorter one".into(),
        _ => format!("it does not follow RFC 5280 ({error}); issue it again"),
    })?;
    let attributes = certificate.tbs_certificate().subject().iter();
    match &Vec::from_iter(attributes.filter(|attribute| attribute.oid == COMMON_NAME))[..] {
        [name] => text(&name.value)
            .ok_or_else(|| format!("its common name is a {}; issue it with a UTF8String", name.value.tag())),
        names => Err(format!("it has {} common names; issue it with exactly one", names.len())),
    }
}
