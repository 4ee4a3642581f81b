//! Finds and reads the credentials for Google Cloud.

use serde_json::{Value, json};
use url::Url;

use crate::cloud::grant::{Field, Grant};
use crate::cloud::jwt::Jwt;
use crate::cloud::recipients;
use crate::cloud::settings::{Env, is_under, read_file, server_url};
use crate::{Error, ErrorKind, Result};

const FILE_VARIABLE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const TOKEN_URL: &str = "https://oauth2.googleapis.com/token";
const MACHINE_URL: &str = "http://metadata.google.internal/computeMetadata/v1/instance/service-accounts/default/token";
const DOMAIN: &str = ".googleapis.com";
const FEDERATED: &str = "external_account";

/// Returns the grant of the credentials that a request has, or else that of this process.
pub(super) fn of_request(blob: &str, endpoint: &Url, env: Env<'_>) -> Result<Grant> {
    if blob.is_empty() {
        return of_process(endpoint, env);
    }
    // Such credentials would let a request send any file of this machine to any server.
    if is_federated(blob) && own_file(env)?.is_none_or(|own| own.trim() != blob.trim()) {
        return Err(Error::invalid(format!(
            "credentials of the type {FEDERATED} cannot be sent; set {FILE_VARIABLE} for each process, and run br with \
             --send-credentials-to-tikv=false"
        )));
    }
    if is_federated(blob) { parse_own(blob, endpoint) } else { parse(blob) }
}

/// Like [`parse`], for credentials that come from a file of this machine.
pub(crate) fn parse_own(text: &str, endpoint: &Url) -> Result<Grant> {
    recipients::check(endpoint, is_under(endpoint, &[DOMAIN]))?;
    parse(text)
}

/// Returns the grant of the process's file, or else that of the machine. Only Google may get the machine's token.
pub(crate) fn of_process(endpoint: &Url, env: Env<'_>) -> Result<Grant> {
    match own_file(env)? {
        Some(text) => parse_own(&text, endpoint),
        None if is_under(endpoint, &[DOMAIN]) => {
            let url = Url::parse(MACHINE_URL).map_err(Error::invalid)?;
            Ok(Grant::Machine { url, header: ("metadata-flavor", "Google") })
        }
        None => {
            let why = format!("there are no Google credentials; give a file with credentials, or set {FILE_VARIABLE}");
            Err(Error::new(ErrorKind::PermissionDenied, why))
        }
    }
}

/// Returns the credentials of this process, if other machines can use them.
pub(crate) fn transferable(env: Env<'_>) -> Option<String> {
    own_file(env).ok()?.filter(|text| !is_federated(text))
}

fn own_file(env: Env<'_>) -> Result<Option<String>> {
    env(FILE_VARIABLE).map(|path| read_file(FILE_VARIABLE, &path)).transpose()
}

fn is_federated(text: &str) -> bool {
    serde_json::from_str::<Value>(text).is_ok_and(|json| json["type"] == FEDERATED)
}

/// Reads the JSON of a service account, a user or a federated identity.
pub(crate) fn parse(text: &str) -> Result<Grant> {
    let json: Value = serde_json::from_str(text).map_err(|_| Error::invalid("the Google credentials are not JSON"))?;
    let get =
        |name: &str| json[name].as_str().ok_or_else(|| Error::invalid(format!("the Google credentials lack {name}")));
    let copy = |name: &'static str| get(name).map(|text| (name, Field::from(text)));
    let url_in = |name: &str| server_url(&format!("{name} of the Google credentials"), get(name).unwrap_or(TOKEN_URL));
    match get("type")? {
        "service_account" => {
            let header = get("private_key_id").map_or_else(|_| json!({}), |id| json!({ "kid": id }));
            let audience = get("token_uri").unwrap_or(TOKEN_URL);
            let claims = json!({ "iss": get("client_email")?, "scope": SCOPE, "aud": audience });
            let assertion = Field::Signed(Jwt::new(get("private_key")?, header, claims)?);
            let fields =
                vec![("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer".into()), ("assertion", assertion)];
            Ok(Grant::Form { url: url_in("token_uri")?, fields })
        }
        "authorized_user" => {
            let kind = ("grant_type", "refresh_token".into());
            let fields = vec![kind, copy("client_id")?, copy("client_secret")?, copy("refresh_token")?];
            Ok(Grant::Form { url: url_in("token_uri")?, fields })
        }
        FEDERATED => {
            let source = &json["credential_source"];
            let path = source["file"].as_str().map(str::to_owned);
            let path = path.ok_or_else(|| Error::invalid("a federated identity must have its token in a file"))?;
            let member = source["format"]["subject_token_field_name"].as_str().map(str::to_owned);
            let fields = vec![
                ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange".into()),
                ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token".into()),
                ("scope", SCOPE.into()),
                ("subject_token", Field::File { path, member }),
                copy("subject_token_type")?,
                copy("audience")?,
            ];
            let exchange = Grant::Form { url: get("token_url").and(url_in("token_url"))?, fields };
            const ACCOUNT: &str = "service_account_impersonation_url";
            Ok(match get(ACCOUNT) {
                Ok(_) => Grant::Impersonation { url: url_in(ACCOUNT)?, scope: SCOPE, source: Box::new(exchange) },
                Err(_) => exchange,
            })
        }
        _ => Err(Error::invalid(
            "Google credentials must have the type service_account, authorized_user or external_account",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds no client, so nothing is contacted.
    #[test]
    fn the_machine_identity_is_used_only_for_google() {
        for (endpoint, is_used) in [
            ("https://storage.googleapis.com", true),
            ("http://storage.googleapis.com", false),
            ("https://storage.googleapis.com.test", false),
            ("http://127.0.0.1:4443", false),
        ] {
            let grant = of_request("", &Url::parse(endpoint).expect("a URL"), &|_| None);
            assert_eq!(matches!(grant, Ok(Grant::Machine { .. })), is_used, "{endpoint}");
            assert_eq!(grant.is_ok(), is_used, "{endpoint}");
        }
    }
}
