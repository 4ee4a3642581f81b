//! The servers that may receive the tokens of this process's own credentials.
//!
//! A command sends its user's tokens to the endpoint that the user names. A node takes its endpoints from requests, and
//! its tokens are not the requester's. It therefore sends them only to their provider, and to the endpoints that its
//! operator has configured.

use std::sync::OnceLock;

use url::{Origin, Url};

use super::settings::server_url;
use crate::{Error, ErrorKind, Result};

/// Unset in a process that takes no requests.
static CONFIGURED: OnceLock<Recipients> = OnceLock::new();

/// The servers besides the providers' own that may receive tokens.
#[derive(Clone, Debug)]
pub struct Recipients(Vec<Origin>);

impl Recipients {
    /// Takes the scheme, host and port of each URL.
    ///
    /// # Errors
    /// A URL is malformed.
    pub fn new(urls: &[String]) -> Result<Recipients> {
        urls.iter().map(|url| Ok(server_url("an endpoint", url)?.origin())).collect::<Result<_>>().map(Recipients)
    }

    /// Withholds this process's tokens from all other servers. Only the first call of a process counts.
    pub fn enforce(self) {
        CONFIGURED.get_or_init(|| self);
    }
}

/// Fails unless `endpoint` may receive a token of this process. `is_known` means that it is the provider's own, or the
/// one that the environment names.
pub(crate) fn check(endpoint: &Url, is_known: bool) -> Result<()> {
    if is_known || CONFIGURED.get().is_none_or(|configured| configured.0.contains(&endpoint.origin())) {
        return Ok(());
    }
    let why = format!(
        "a node does not send the token of its own credentials to {}; give credentials with the request, or add the \
         endpoint to security.credential-endpoints on each node",
        endpoint.origin().ascii_serialization()
    );
    Err(Error::new(ErrorKind::PermissionDenied, why))
}
