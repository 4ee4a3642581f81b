//! Checks of settings. Errors quote no value, since any may be a misplaced secret.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;

use url::Url;

use crate::{Error, Result};

/// More than a file with credentials has.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Looks up an environment variable that is set and not empty.
pub(crate) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

pub(crate) fn process_env(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Fails with the text of the first rule that does not hold.
pub(crate) fn check<const N: usize>(rules: [(bool, &str); N]) -> Result<()> {
    rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, why)| Err(Error::invalid(why)))
}

/// Returns whether `text` has only letters, digits, `-`, `_` and `.`.
pub(crate) fn is_label(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns whether `text` can stand between two slashes of a URL.
pub(crate) fn is_name(text: &str) -> bool {
    text.starts_with(char::is_alphanumeric) && is_label(text)
}

/// Parses the URL of a server. `what` names the setting.
pub(crate) fn server_url(what: &str, text: &str) -> Result<Url> {
    let is_plain = |url: &Url| url.username().is_empty() && url.password().or(url.query()).or(url.fragment()).is_none();
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && is_plain(url));
    url.ok_or_else(|| Error::invalid(format!("{what} must be an http or https URL without a user, query or fragment")))
}

/// Returns whether `url` leads over TLS to a host that ends with one of `domains`.
pub(crate) fn is_under(url: &Url, domains: &[&str]) -> bool {
    url.scheme() == "https" && url.domain().is_some_and(|host| domains.iter().any(|domain| host.ends_with(domain)))
}

/// Appends to the path of `url`. A slash within a segment is escaped.
pub(crate) fn join<'a>(url: &Url, segments: impl IntoIterator<Item = &'a str>) -> Url {
    let mut url = url.clone();
    if let Ok(mut path) = url.path_segments_mut() {
        path.pop_if_empty().extend(segments);
    }
    url
}

/// Reads a small text file. `what` names the setting.
pub(crate) fn read_file(what: &str, path: &str) -> Result<String> {
    // Without `O_NONBLOCK`, opening a named pipe would wait for a writer.
    let (file, mut bytes) = (OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path), Vec::new());
    match file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').into()),
        Err(error) => Err(Error::invalid(format!("cannot read the file of {what}: {error}"))),
    }
}
