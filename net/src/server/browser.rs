//! Refuses the requests that a foreign web page makes through a browser.
//!
//! A page can send requests to any address that its browser reaches, with the browser's client certificate. The browser
//! marks them with headers that the page cannot change. A page can also point its own host name at a port (DNS
//! rebinding), and then read the responses. Its requests carry that name, which TLS would refuse.
//!
//! Other clients send none of these marks, and are served under any name.

use crate::config::ServerConfig;
use crate::server::plain::Rejection;
use http::header::{ACCEPT_LANGUAGE, HOST, ORIGIN, REFERER, USER_AGENT};
use http::request::Parts;
use http::{Method, StatusCode, Uri};
use std::net::IpAddr;

const SITE: &str = "sec-fetch-site";
const MODE: &str = "sec-fetch-mode";
const DESTINATION: &str = "sec-fetch-dest";

const FOREIGN_PAGE: Rejection =
    Rejection(StatusCode::FORBIDDEN, "a web page of another origin has made this request; open the address directly");
const FOREIGN_NAME: Rejection = Rejection(
    StatusCode::FORBIDDEN,
    "a browser may not use this host name; use an IP address, or add the name to security.browser-hosts",
);

/// Checks the head of a plain HTTP request.
pub(crate) fn check(head: &Parts, config: &ServerConfig) -> Result<(), Rejection> {
    let request = Request(head);
    if !request.is_from_browser() {
        return Ok(());
    }
    let is_listed = |address: &str| {
        host_of(address)
            .is_some_and(|host| config.browser_hosts.iter().flat_map(|own| host_of(own)).any(|own| own == host))
    };
    let authority = request.authority();
    if config.tls.is_none() && !is_listed(authority) && !host_of(authority).is_some_and(|host| cannot_rebind(&host)) {
        return Err(FOREIGN_NAME);
    }
    let (site, is_read) = (request.header(SITE), matches!(head.method, Method::GET | Method::HEAD));
    if site.is_some_and(|site| !matches!(site, "same-origin" | "none")) && !(is_read && request.follows_link()) {
        return Err(FOREIGN_PAGE);
    }
    // Old browsers name the page of a form only as the referrer. Over plain HTTP, all do so for an image or a link.
    let is_harmless = is_read && (site.is_some() || !request.may_start_work());
    let page = request.header(ORIGIN.as_str()).or(request.header(REFERER.as_str()).filter(|_| !is_harmless));
    match page {
        // A proxy in front of the console may replace the host.
        Some(page) if is_read && (site == Some("same-origin") || is_listed(page)) => Ok(()),
        Some(page) if !is_at(page, authority) => Err(FOREIGN_PAGE),
        _ => Ok(()),
    }
}

struct Request<'a>(&'a Parts);

impl Request<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        self.0.headers.get(name).map(|value| value.to_str().unwrap_or_default())
    }

    /// Returns the host and port under which the client has reached the server.
    fn authority(&self) -> &str {
        self.0.uri.authority().map(|authority| authority.as_str()).or(self.header(HOST.as_str())).unwrap_or_default()
    }

    fn is_from_browser(&self) -> bool {
        let has = |name: &str| self.0.headers.contains_key(name);
        // Some browsers let a page replace the user agent, but none lets it omit the language. Node.js sends one too,
        // but with a mode, which browsers send only together with the site.
        has(ORIGIN.as_str())
            || has(SITE)
            || self
                .header(USER_AGENT.as_str())
                .is_some_and(|agent| agent.starts_with("Mozilla/") && !agent.contains("PowerShell/"))
            || (has(ACCEPT_LANGUAGE.as_str()) && !has(MODE))
    }

    /// Returns whether the browser opens a page for its user, and starts no work.
    fn follows_link(&self) -> bool {
        self.header(MODE).is_none_or(|mode| mode == "navigate")
            && self.header(DESTINATION).is_none_or(|destination| destination == "document")
            && !self.may_start_work()
    }

    fn may_start_work(&self) -> bool {
        self.0.uri.query().is_some() || self.0.uri.path().contains("/debug/")
    }
}

/// Returns the host of a URL, of `host:port` or of a bare name, in lower case.
fn host_of(address: &str) -> Option<String> {
    Some(address.parse::<Uri>().ok()?.host()?.trim_end_matches('.').to_ascii_lowercase())
}

/// Returns whether browsers resolve `host` without DNS.
fn cannot_rebind(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || host == "localhost" || host.ends_with(".localhost")
}

fn is_at(url: &str, authority: &str) -> bool {
    url.parse::<Uri>().is_ok_and(|url| url.scheme().is_some() && url.authority().is_some_and(|own| own == authority))
}
