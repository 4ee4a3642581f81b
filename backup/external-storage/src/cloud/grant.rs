//! The requests for an OAuth access token of Google or Azure.

use std::time::Duration;

use bytes::Bytes;
use object_store::client::HttpRequest;
use reqwest::Method;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use serde_json::{Value, json};
use url::{Url, form_urlencoded};

use super::http::{Connector, Sharing};
use super::jwt::Jwt;
use super::rest::{self, Backoff};
use super::retry::is_busy;
use super::settings::read_file;
use crate::{Error, ErrorKind, Result};

/// No token is trusted for longer.
const LIFETIME_MAX: Duration = Duration::from_secs(3600);

/// A way to get tokens.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Grant {
    /// Posts the fields.
    Form { url: Url, fields: Vec<(&'static str, Field)> },
    /// Asks the machine's metadata service, which requires the header.
    Machine { url: Url, header: (&'static str, &'static str) },
    /// Exchanges the token of `source` for that of a Google service account.
    Impersonation { url: Url, scope: &'static str, source: Box<Grant> },
}

/// The value of a form's field.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Field {
    Text(String),
    Signed(Jwt),
    /// A token in a file that another program renews, or in a member of its JSON.
    File {
        path: String,
        member: Option<String>,
    },
}

impl From<&str> for Field {
    fn from(text: &str) -> Field {
        Field::Text(text.into())
    }
}

impl Field {
    fn value(&self) -> Result<String> {
        match self {
            Field::Text(text) => Ok(text.clone()),
            Field::Signed(jwt) => jwt.sign(),
            Field::File { path, member } => {
                let text = read_file("the federated token", path)?;
                let Some(member) = member else { return Ok(text.trim().into()) };
                let json: Value = serde_json::from_str(&text).unwrap_or_default();
                let token = json[member].as_str().map(str::to_owned);
                token.ok_or_else(|| Error::invalid("the file of the federated token lacks the configured field"))
            }
        }
    }
}

impl Grant {
    /// Returns a value for `Authorization`, and how long it lasts.
    pub(crate) async fn fetch(&self, sharing: Sharing) -> Result<(HeaderValue, Duration)> {
        let (Grant::Form { url, .. } | Grant::Machine { url, .. } | Grant::Impersonation { url, .. }) = self;
        let (transport, request) = (Connector::with(url, sharing)?.transport(), self.request(sharing).await?);
        let reply = rest::exchange(&transport, &request, Backoff::SHORT).await?;
        if !reply.status.is_success() {
            let kind = if is_busy(reply.status) { ErrorKind::Unavailable } else { ErrorKind::PermissionDenied };
            return Err(Error::new(kind, format!("the token server answered {}", reply.describe())));
        }
        parse(&reply.json()).ok_or_else(rest::malformed)
    }

    async fn request(&self, sharing: Sharing) -> Result<HttpRequest> {
        match self {
            Grant::Form { url, fields } => {
                let fields =
                    fields.iter().map(|(name, field)| Ok((*name, field.value()?))).collect::<Result<Vec<_>>>()?;
                let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
                rest::request(Method::POST, url, &[("content-type", "application/x-www-form-urlencoded")], form.into())
            }
            Grant::Machine { url, header } => rest::request(Method::GET, url, &[*header], Bytes::new()),
            Grant::Impersonation { url, scope, source } => {
                let mut request = rest::post_json(url, &json!({ "scope": [scope] }))?;
                request.headers_mut().insert(AUTHORIZATION, source.fetch_boxed(sharing).await?.0);
                Ok(request)
            }
        }
    }

    fn fetch_boxed(&self, sharing: Sharing) -> futures_util::future::BoxFuture<'_, Result<(HeaderValue, Duration)>> {
        Box::pin(self.fetch(sharing))
    }
}

/// An impersonated token has other names, and lasts an hour.
fn parse(response: &Value) -> Option<(HeaderValue, Duration)> {
    let token = response["access_token"].as_str().or(response["accessToken"].as_str())?;
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some((value, rest::number(&response["expires_in"]).map_or(LIFETIME_MAX, Duration::from_secs).min(LIFETIME_MAX)))
}
