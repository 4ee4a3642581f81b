//! The requests for an OAuth access token of Google or Azure.

use std::time::Duration;

use bytes::Bytes;
use object_store::client::HttpRequest;
use reqwest::Method;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use serde_json::{Value, json};
use tokio::time::Instant;
use url::{Url, form_urlencoded};

use super::http::{Connector, Sharing};
use super::jwt::Jwt;
use super::rest::{self, Backoff, Reply};
use super::retry::is_busy;
use super::settings::read_file;
use crate::threads::{is_abandoned, sleep};
use crate::{Error, ErrorKind, Result};

/// No token is trusted for longer.
const LIFETIME_MAX: Duration = Duration::from_secs(3600);

const UPDATE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What Azure's metadata service requires.
pub(crate) const AZURE_HEADER: (&str, &str) = ("metadata", "true");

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
        let is_updating = |reply: &Reply| !self.update_time().is_zero() && matches!(reply.status.as_u16(), 404 | 410);
        let (started, mut reply) = (Instant::now(), rest::exchange(&transport, &request, Backoff::SHORT).await?);
        while is_updating(&reply) && started.elapsed() < self.update_time() && !is_abandoned() {
            sleep(UPDATE_POLL_INTERVAL).await;
            reply = rest::exchange(&transport, &request, Backoff::SHORT).await?;
        }
        if !reply.status.is_success() {
            let is_transient = is_busy(reply.status) || is_updating(&reply);
            let kind = if is_transient { ErrorKind::Unavailable } else { ErrorKind::PermissionDenied };
            return Err(Error::new(kind, format!("the token server answered {}", reply.describe())));
        }
        parse(&reply.json()).ok_or_else(rest::malformed)
    }

    /// Returns for how long the token server may answer 404 or 410 while it is updated, as Azure's metadata service does.
    pub(crate) fn update_time(&self) -> Duration {
        Duration::from_secs(if matches!(self, Grant::Machine { header: AZURE_HEADER, .. }) { 70 } else { 0 })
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

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// Returns the outcome of a grant whose server answers with these statuses in turn.
    fn fetch(header: (&'static str, &'static str), statuses: &'static [u16]) -> Result<HeaderValue> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = Url::parse(&format!("http://{}", listener.local_addr().expect("an address"))).expect("a URL");
        std::thread::spawn(move || {
            for (status, mut stream) in statuses.iter().zip(listener.incoming().flatten()) {
                BufReader::new(&stream).lines().map_while(|line| line.ok()).find(String::is_empty);
                write!(stream, "HTTP/1.1 {status} \r\nconnection: close\r\n\r\n{{\"access_token\":\"t\"}}")
                    .expect("sent");
            }
        });
        let grant = Grant::Machine { url, header };
        let outcome = crate::threads::run_alone(Duration::from_secs(60), grant.fetch(Sharing::Alone));
        outcome.expect("a thread").expect("in time").map(|(token, _)| token)
    }

    #[test]
    fn only_the_metadata_service_of_azure_is_asked_again_while_it_is_updated() {
        assert_eq!(fetch(AZURE_HEADER, &[410, 404, 200]), Ok(HeaderValue::from_static("Bearer t")));
        let refused = fetch(("metadata-flavor", "Google"), &[404, 200]);
        assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::PermissionDenied));
    }
}
