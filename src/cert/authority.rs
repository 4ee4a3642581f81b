//! The CA, which signs certificates with P-256 keys.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SerialNumber,
};

use super::files::{CA, Directory};

/// A random suffix follows, so that two CAs can be told apart in one file during a rotation.
const NAME_PREFIX: &str = "Basalt CA ";
/// A certificate starts this much earlier, for machines whose clocks are behind.
const BACKDATING_SECONDS: u64 = 3600;
const DAY_SECONDS: u64 = 86_400;

/// Who a certificate is for. One without hosts is for a client only.
pub(super) struct Subject {
    pub(super) name: String,
    pub(super) hosts: Vec<String>,
}

pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    not_after: u64,
}

/// Generates a P-256 key. rcgen's default is P-384, with which each handshake would hold a core longer.
pub(super) fn new_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

impl Authority {
    /// Creates a CA, and writes its files.
    pub(super) fn create(directory: &Directory, days: u16) -> Result<Authority> {
        let name = format!("{NAME_PREFIX}{}", hex::encode(&external_storage::random_iv()?[..4]));
        let (key, not_after) = (new_key()?, after(days));
        let parameters = ca_parameters(&name, not_after)?;
        directory.write_key(CA, &key)?;
        directory.write_certificate(CA, &parameters.self_signed(&key)?.pem())?;
        Ok(Authority { issuer: Issuer::new(parameters, key), not_after })
    }

    /// Reads the CA that [`create`](Self::create) has written.
    pub(super) fn open(directory: &Directory) -> Result<Authority> {
        let (info, key) = directory.read(CA).context("failed to open the CA; set --dir, or run `basalt cert init`")?;
        let path = directory.certificate(CA).display().to_string();
        ensure!(
            info.is_ca && info.subject.starts_with(&format!("CN={NAME_PREFIX}")),
            "{path} does not start with a CA of `basalt cert init`; issue certificates with the tool that has made it"
        );
        ensure!(
            after(0) < info.not_after,
            "{path} has expired; create a new CA with `basalt cert init` and another --dir"
        );
        let issuer = Issuer::new(ca_parameters(&info.common_name, info.not_after)?, key);
        Ok(Authority { issuer, not_after: info.not_after })
    }

    /// Returns a certificate for `key`, as PEM.
    pub(super) fn sign(&self, subject: &Subject, key: &KeyPair, days: u16) -> Result<String> {
        if after(days) > self.not_after {
            tracing::warn!(name = subject.name, "the certificate expires early, together with its CA");
        }
        let mut parameters = parameters(&subject.name, &subject.hosts, after(days).min(self.not_after))?;
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.use_authority_key_identifier_extension = true;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !subject.hosts.is_empty() {
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(parameters.signed_by(key, &self.issuer)?.pem())
    }
}

/// Returns the Unix time after `days` days.
fn after(days: u16) -> u64 {
    executor::unix_time().seconds() + u64::from(days) * DAY_SECONDS
}

fn parameters(name: &str, hosts: &[String], not_after: u64) -> Result<CertificateParams> {
    let time = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    // The default depends only on the key, which a renewal keeps.
    parameters.serial_number = Some(SerialNumber::from_slice(&external_storage::random_iv()?));
    (parameters.not_before, parameters.not_after) =
        (time(after(0).saturating_sub(BACKDATING_SECONDS)), time(not_after));
    Ok(parameters)
}

fn ca_parameters(name: &str, not_after: u64) -> Result<CertificateParams> {
    let mut parameters = parameters(name, &[], not_after)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(parameters)
}
