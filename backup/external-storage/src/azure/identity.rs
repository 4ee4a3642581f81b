//! The identities of Microsoft Entra ID, for Blob Storage and Key Vault.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64_URL;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::json;
use url::Url;

use crate::cloud::grant::{AZURE_HEADER, Field, Grant};
use crate::cloud::jwt::Jwt;
use crate::cloud::settings::{Env, check, is_name, join, server_url};
use crate::{Error, Result};

const AUTHORITY_VARIABLE: &str = "AZURE_AUTHORITY_HOST";
const DEFAULT_AUTHORITY: &str = "https://login.microsoftonline.com";
const MACHINE_URL: &str = "http://169.254.169.254/metadata/identity/oauth2/token?api-version=2018-02-01";

/// How an application proves its identity.
pub(crate) enum Proof {
    Secret(String),
    /// A certificate and its private key, in PEM.
    Certificate(String),
    /// The file with the token of a workload identity.
    TokenFile(String),
}

/// Returns the grant of an application. A request cannot choose the token server, because it receives the proof.
pub(crate) fn application(tenant: &str, client: &str, proof: Proof, resource: &str, env: Env<'_>) -> Result<Grant> {
    check([(is_name(tenant) && !client.is_empty(), "the Azure tenant ID or client ID is missing or malformed")])?;
    let authority = server_url(AUTHORITY_VARIABLE, env(AUTHORITY_VARIABLE).as_deref().unwrap_or(DEFAULT_AUTHORITY))?;
    let url = join(&authority, [tenant, "oauth2", "v2.0", "token"]);
    let scope = Field::Text(format!("{resource}/.default"));
    let mut fields = vec![("grant_type", "client_credentials".into()), ("client_id", client.into()), ("scope", scope)];
    let assertion = |field| {
        let kind = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer".into();
        vec![("client_assertion_type", kind), ("client_assertion", field)]
    };
    fields.extend(match proof {
        Proof::Secret(secret) => vec![("client_secret", Field::Text(secret))],
        Proof::TokenFile(path) => assertion(Field::File { path, member: None }),
        Proof::Certificate(pem) => {
            let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| not_pem())?;
            let header = json!({ "x5t": BASE64_URL.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &certificate)) });
            let claims = json!({ "iss": client, "sub": client, "aud": url.as_str() });
            assertion(Field::Signed(Jwt::new(&pem, header, claims)?))
        }
    });
    Ok(Grant::Form { url, fields })
}

/// The error for a certificate in another format.
pub(crate) fn not_pem() -> Error {
    Error::invalid(
        "the client certificate and its key must be in PEM, without a password; convert a PKCS#12 file with \
         `openssl pkcs12 -in FILE -nodes`",
    )
}

/// Returns the grant of the application that the environment names.
pub(crate) fn of_env(resource: &str, env: Env<'_>) -> Result<Option<Grant>> {
    let proof = env("AZURE_CLIENT_SECRET").map(Proof::Secret);
    let proof = proof.or_else(|| env("AZURE_FEDERATED_TOKEN_FILE").map(Proof::TokenFile));
    match (env("AZURE_TENANT_ID"), env("AZURE_CLIENT_ID"), proof) {
        (Some(tenant), Some(client), Some(proof)) => application(&tenant, &client, proof, resource, env).map(Some),
        _ => Ok(None),
    }
}

/// Returns the grant of the machine's managed identity. `client` selects one of several.
pub(crate) fn machine(resource: &str, client: Option<String>) -> Result<Grant> {
    let mut url = Url::parse(MACHINE_URL).map_err(Error::invalid)?;
    url.query_pairs_mut().append_pair("resource", resource).extend_pairs(client.map(|id| ("client_id", id)));
    Ok(Grant::Machine { url, header: AZURE_HEADER })
}
