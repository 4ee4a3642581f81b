//! Checks the settings of Azure Blob Storage, and selects the credentials.

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use object_store::azure::{AzureAccessKey, AzureCredential, split_sas};
use proto::backup::{AzureBlobStorage, AzureCustomerKey};
use url::Url;

use super::identity;
use crate::cloud::grant::Grant;
use crate::cloud::recipients;
use crate::cloud::settings::{Env, check, is_label, is_name, is_under, server_url};
use crate::{Error, ErrorKind, Result};

const RESOURCE: &str = "https://storage.azure.com";
const DOMAINS: [&str; 4] = [
    ".blob.core.windows.net",
    ".blob.storage.azure.net",
    ".blob.core.chinacloudapi.cn",
    ".blob.core.usgovcloudapi.net",
];

pub(super) enum Credentials {
    /// An account key or a shared access signature.
    Fixed(AzureCredential),
    Tokens(Grant),
}

/// Returns the message for a key that is given as its bytes, as `br` takes it.
pub(crate) fn customer_key(key: &[u8]) -> AzureCustomerKey {
    AzureCustomerKey { encryption_key: BASE64.encode(key), encryption_key_sha256: BASE64.encode(digest(&SHA256, key)) }
}

/// Fills in the account, and its key unless other credentials go before that.
pub(crate) fn complete_from_env(azure: &mut AzureBlobStorage, env: Env<'_>) {
    if azure.account_name.is_empty() {
        azure.account_name = env("AZURE_STORAGE_ACCOUNT").unwrap_or_default();
    }
    if signature(azure).is_empty() && azure.shared_key.is_empty() && matches!(identity::of_env(RESOURCE, env), Ok(None))
    {
        azure.shared_key = env("AZURE_STORAGE_KEY").unwrap_or_default();
    }
}

/// Refuses settings that are malformed or contradict each other.
pub(crate) fn validate(azure: &AzureBlobStorage) -> Result<()> {
    let is_valid_key = |given: &AzureCustomerKey| {
        let key = BASE64.decode(&given.encryption_key).unwrap_or_default();
        key.len() == 32 && ["", &customer_key(&key).encryption_key_sha256].contains(&&*given.encryption_key_sha256)
    };
    let choices = [!azure.storage_class.is_empty(), !azure.encryption_scope.is_empty(), azure.encryption_key.is_some()];
    check([
        (is_name(&azure.bucket), "the Azure container name is missing or malformed"),
        (
            azure.account_name.bytes().all(|byte| byte.is_ascii_alphanumeric()),
            "account-name may have only letters and digits",
        ),
        (
            is_label(&azure.storage_class) && is_label(&azure.encryption_scope),
            "access-tier or encryption-scope is malformed",
        ),
        (
            choices.iter().filter(|is_set| **is_set).count() <= 1,
            "access-tier, encryption-scope and encryption-key exclude each other",
        ),
        (
            azure.encryption_key.as_ref().is_none_or(is_valid_key),
            "encryption-key must have 32 bytes, and match its SHA-256",
        ),
    ])?;
    fixed_credential(azure)?;
    if azure.endpoint.is_empty() { Ok(()) } else { endpoint(azure).map(drop) }
}

/// Returns the URL of the account.
pub(super) fn endpoint(azure: &AzureBlobStorage) -> Result<Url> {
    let default = format!("https://{}{}", azure.account_name, DOMAINS[0]);
    let given = azure.endpoint.split('?').next().unwrap_or_default().trim_end_matches('/');
    server_url("the Azure endpoint", if azure.endpoint.is_empty() { &default } else { given })
}

/// With an endpoint, `br` needs the signature as its query.
fn signature(azure: &AzureBlobStorage) -> &str {
    let in_endpoint = azure.endpoint.split_once('?').map_or("", |(_, query)| query);
    if azure.access_sig.is_empty() { in_endpoint } else { &azure.access_sig }
}

fn fixed_credential(azure: &AzureBlobStorage) -> Result<Option<AzureCredential>> {
    if !signature(azure).is_empty() {
        let pairs = split_sas(signature(azure)).ok().filter(|pairs| pairs.iter().any(|(name, _)| name == "sig"));
        let pairs =
            pairs.ok_or_else(|| Error::invalid("the SAS token is malformed; in a URL, write its `&` as %26"))?;
        return Ok(Some(AzureCredential::SASToken(pairs)));
    } else if azure.shared_key.is_empty() {
        return Ok(None);
    }
    // `br` turns a `+` in its URL into a space.
    let key = AzureAccessKey::try_new(&azure.shared_key.replace(' ', "+"));
    Ok(Some(AzureCredential::AccessKey(key.map_err(|_| Error::invalid("the account key is not base64"))?)))
}

/// Selects the credentials for completed settings. Only Azure may get the token of the machine's identity.
pub(super) fn credentials(azure: &AzureBlobStorage, env: Env<'_>) -> Result<Credentials> {
    check([(
        !azure.account_name.is_empty(),
        "the Azure account is missing; give account-name, or set AZURE_STORAGE_ACCOUNT",
    )])?;
    if let Some(credential) = fixed_credential(azure)? {
        Ok(Credentials::Fixed(credential))
    } else if let Some(grant) = identity::of_env(RESOURCE, env)? {
        let endpoint = endpoint(azure)?;
        recipients::check(&endpoint, is_under(&endpoint, &DOMAINS)).map(|()| Credentials::Tokens(grant))
    } else if is_under(&endpoint(azure)?, &DOMAINS) {
        identity::machine(RESOURCE, env("AZURE_CLIENT_ID")).map(Credentials::Tokens)
    } else {
        let remedy = "give account-key or sas-token, or set AZURE_STORAGE_KEY";
        Err(Error::new(ErrorKind::PermissionDenied, format!("there are no Azure credentials; {remedy}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds no client, so nothing is contacted.
    #[test]
    fn credentials_have_an_order_and_the_machine_identity_is_only_for_azure() {
        let all = ["AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_CLIENT_SECRET", "AZURE_STORAGE_KEY"];
        let cases: [(&str, &str, &str, &[&str], &str); 8] = [
            ("", "sig=s", "a2V5", &all, "signature"),
            ("http://127.0.0.1/a?sig=s", "", "", &all, "signature"),
            ("", "", "a2V5", &all, "key"),
            ("", "", "", &all, "application"),
            ("", "", "", &all[1..], "key"),
            ("", "", "", &[], "machine"),
            ("http://a.blob.core.windows.net", "", "", &[], "none"),
            ("https://a.blob.core.windows.net.test", "", "", &[], "none"),
        ];
        for (endpoint, signature, key, variables, expected) in cases {
            let env =
                |name: &str| (name == "AZURE_STORAGE_ACCOUNT" || variables.contains(&name)).then(|| "a2V5".into());
            let (endpoint, access_sig, shared_key) = (endpoint.into(), signature.into(), key.into());
            let mut azure = AzureBlobStorage { endpoint, access_sig, shared_key, ..Default::default() };
            complete_from_env(&mut azure, &env);
            let chosen = match credentials(&azure, &env) {
                Ok(Credentials::Fixed(AzureCredential::SASToken(_))) => "signature",
                Ok(Credentials::Fixed(_)) => "key",
                Ok(Credentials::Tokens(Grant::Machine { .. })) => "machine",
                Ok(Credentials::Tokens(_)) => "application",
                Err(_) => "none",
            };
            assert_eq!(chosen, expected, "{} with {variables:?}", azure.endpoint);
        }
    }
}
