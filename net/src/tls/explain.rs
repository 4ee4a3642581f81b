//! The causes and remedies of TLS failures, in an operator's terms.
//!
//! The side that refuses a certificate knows the cause. The other side gets only an alert, which several causes share.

use super::certificate::format_time;
use rustls::{AlertDescription as Alert, CertificateError as Defect, Error, InvalidMessage, PeerIncompatible};
use x509_cert::der::oid::db::rfc5912 as oids;
use x509_cert::spki::ObjectIdentifier;

const ECDSA_WITH_SHA_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");

pub(super) const VERSION_1: &str = "is X.509 version 1, and only version 3 is supported; issue it again with an \
     extension such as subjectAltName, or with `basalt cert`";
pub(super) const CA_AS_LEAF: &str =
    "has CA:TRUE, which only a CA may have; issue it again with basicConstraints=CA:FALSE";
pub(super) const CURVE: &str =
    "uses an unsupported elliptic curve, such as secp256k1; use P-256, P-384, P-521, Ed25519 or RSA";
pub(super) const KEY_FORM: &str = "has a compressed public key, or explicit curve parameters; convert the key with \
     `openssl ec -conv_form uncompressed -param_enc named_curve`, and issue it again";
pub(super) const KEY_TYPES: &str = "use P-256, P-384, P-521, Ed25519, or RSA with 2048 to 8192 bits";

pub(super) fn expired(not_after: u64) -> String {
    format!("expired at {}; renew it, or correct the clock", format_time(not_after))
}

pub(super) fn not_yet_valid(not_before: u64) -> String {
    format!("is not valid before {}; wait until then, or correct the clock", format_time(not_before))
}

/// Returns the text of a connection's error. It starts with the words of rustls, for which users can search.
pub(super) fn describe(error: &Error, is_handshaking: bool) -> String {
    let advice = match error {
        Error::InvalidCertificate(defect) => return format!("invalid peer certificate: {}", of_certificate(defect)),
        Error::AlertReceived(alert) => of_alert(*alert),
        Error::NoCertificatesPresented => {
            "give the client a certificate of this CA; a client also sends none if its key is unsupported, such as \
             secp256k1"
        }
        Error::InvalidMessage(InvalidMessage::InvalidContentType) if is_handshaking => {
            "the peer sent plain text during the TLS handshake; configure certificates on both sides or on neither"
        }
        Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon) => {
            "the peer does not support the key type of this certificate; use P-256 or RSA"
        }
        _ => "",
    };
    if advice.is_empty() { error.to_string() } else { format!("{error}: {advice}") }
}

/// Says what is wrong with a certificate.
pub(super) fn of_certificate(defect: &Defect) -> String {
    match defect {
        Defect::ExpiredContext { not_after, .. } => format!("it {}", expired(not_after.as_secs())),
        Defect::NotValidYetContext { not_before, .. } => format!("it {}", not_yet_valid(not_before.as_secs())),
        Defect::BadSignature => format!(
            "{defect}: no trusted CA has signed it, or its CA has an RSA key below 2048 bits; give both sides the same \
             CA file, and {KEY_TYPES}"
        ),
        Defect::UnknownIssuer => format!(
            "{defect}: no trusted CA has signed it; give both sides the same CA file, and put any intermediate \
             certificates after the certificate"
        ),
        Defect::NotValidForName | Defect::NotValidForNameContext { .. } => {
            format!("{defect}; connect to a host that it names, or add this host to its subjectAltName")
        }
        Defect::InvalidPurpose | Defect::InvalidPurposeContext { .. } => {
            format!("{defect}; a client needs the usage clientAuth, and a node or PD member also serverAuth")
        }
        Defect::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. }
        | Defect::UnsupportedSignatureAlgorithmForPublicKeyContext { signature_algorithm_id, .. } => {
            of_signature(signature_algorithm_id)
        }
        // rustls does not export the type of these errors.
        Defect::Other(reason) => match reason.to_string().as_str() {
            "UnsupportedCertVersion" => format!("it {VERSION_1}"),
            "CaUsedAsEndEntity" => format!("it {CA_AS_LEAF}"),
            other => other.to_owned(),
        },
        _ => defect.to_string(),
    }
}

fn of_signature(algorithm: &[u8]) -> String {
    let is = |oid: ObjectIdentifier| contains(algorithm, oid.as_bytes());
    let (what, remedy) = if is(oids::ID_RSASSA_PSS) {
        ("this form of RSA-PSS", "sign with an ordinary RSA key, and `-sigopt rsa_pss_saltlen:digest`")
    } else if is(oids::SHA_1_WITH_RSA_ENCRYPTION) || is(ECDSA_WITH_SHA_1) {
        ("SHA-1", "sign with SHA-256 or SHA-384")
    } else {
        return format!(
            "it or its CA uses an unsupported algorithm, such as secp256k1; sign with SHA-256, and {KEY_TYPES}"
        );
    };
    format!("it or an intermediate is signed with {what}, which is not supported; {remedy}")
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn of_alert(alert: Alert) -> &'static str {
    match alert {
        Alert::CertificateExpired => {
            "the peer finds this side's certificate expired or not yet valid; renew it, or correct the clocks"
        }
        Alert::UnknownCA => "the peer does not trust the CA of this side's certificate; give both the same CA file",
        Alert::DecryptError => {
            "the peer cannot verify this side's certificate; give both the same CA file, and read the peer's log"
        }
        Alert::BadCertificate => {
            "the peer refuses this side's certificate; check that it names the host to which the peer connects, and \
             read the peer's log"
        }
        Alert::CertificateUnknown => {
            "the peer refuses this side's certificate; check that cert-allowed-cn has its name, and read the peer's log"
        }
        Alert::UnsupportedCertificate => {
            "this side's certificate lacks a usage; a client needs clientAuth, and a node or PD member also serverAuth"
        }
        Alert::CertificateRequired => "the server got no client certificate; configure one of its CA",
        Alert::HandshakeFailure => {
            "the two sides have no algorithm in common; give both a common type of key, such as P-256"
        }
        Alert::InternalError => {
            "the server has probably reached its connection limit, or is stopping; close idle clients, or raise its \
             max-connections"
        }
        _ => "",
    }
}
