//! Reads PEM files as editors and `cat` leave them.
//!
//! rustls finds a section only at the start of a line, and silently skips all other text.

use super::config::TlsError;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const TRUNCATED: &str = "the file is truncated: a section has no END line";

/// The text of a PEM file.
pub(super) struct PemFile<'a> {
    path: &'a Path,
    text: String,
}

impl<'a> PemFile<'a> {
    /// Reads the file as it is. Blocks.
    pub(super) fn read(path: &'a Path) -> Result<PemFile<'a>, TlsError> {
        let bytes = std::fs::read(path).map_err(|error| TlsError::Read { path: path.to_owned(), error })?;
        Ok(PemFile { path, text: String::from_utf8_lossy(&bytes).into() })
    }

    /// Removes byte order marks, and separates a section that starts on the last line of another.
    pub(super) fn normalized(&self) -> PemFile<'a> {
        let separate = |line: &str| match line.split_once(BEGIN) {
            Some((end, rest)) if end.starts_with(END) && !end.contains('#') => format!("{end}\n{BEGIN}{rest}"),
            _ => line.to_owned(),
        };
        PemFile {
            path: self.path,
            text: self.text.replace('\u{feff}', "").split_inclusive('\n').map(separate).collect(),
        }
    }

    /// Returns the certificates. Fails if there are none.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match CertificateDer::pem_slice_iter(self.text.as_bytes()).collect::<Result<Vec<_>, _>>() {
            Ok(found) if found.is_empty() => {
                Err(self.skipped().unwrap_or_else(|| TlsError::invalid(self.path, "no certificate found")))
            }
            Err(pem::Error::MissingSectionEnd { .. }) => Err(TlsError::invalid(self.path, TRUNCATED)),
            found => found.map_err(|error| TlsError::invalid(self.path, error)),
        }
    }

    /// Describes the first certificate that is skipped although it is not commented out.
    pub(super) fn skipped(&self) -> Option<TlsError> {
        let expected = format!("{BEGIN}CERTIFICATE-----");
        let is_skipped = |line: &str| {
            let section = line.split_once(BEGIN).filter(|(before, _)| !before.contains('#'));
            section.is_some_and(|(_, label)| label.contains("CERTIFICATE-")) && !line.starts_with(&expected)
        };
        let line = self.text.lines().position(is_skipped)? + 1;
        let reason = format!("the certificate in line {line} is skipped; the line must start with {expected}");
        Some(TlsError::invalid(self.path, reason))
    }

    /// Returns the first private key.
    pub(super) fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(self.text.as_bytes()).map_err(|error| {
            if self.text.contains("ENCRYPTED") {
                TlsError::invalid(self.path, "the key has a passphrase; remove it with `openssl pkey -in OLD -out NEW`")
            } else if matches!(error, pem::Error::MissingSectionEnd { .. }) {
                TlsError::invalid(self.path, TRUNCATED)
            } else {
                TlsError::invalid(self.path, format!("no private key found: {error}"))
            }
        })
    }
}

/// Reads the certificates in a file. Fails if there are none. Blocks.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile::read(path)?.normalized().certificates()
}
