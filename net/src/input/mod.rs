//! Declares the query parameters and the JSON body that an HTTP route takes.
//!
//! A handler reads only the names that it knows. Scripts and newer tools send others, which the stock PD accepts, but
//! an unknown name may also be a misspelt filter. [`Input::admit`] therefore removes what the handler would not read,
//! and returns a warning for the caller and the log.

mod shape;

use crate::server::plain::HttpRequest;
use base::Instant;
use std::cell::Cell;
use std::time::Duration;

pub use shape::{Fields, OTHER, OTHER_NAME, Shape};

/// These bound the size of the response's headers.
const WARNINGS_MAX: usize = 8;
const NAME_CHARS_MAX: usize = 64;
/// The least time between two log lines about reads, which probes repeat.
const READ_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What a route takes.
#[derive(Clone, Copy, Debug)]
pub struct Input {
    /// The query parameters by name.
    pub query: &'static [(&'static str, Param)],
    /// The body, if it is not empty.
    pub body: Shape,
}

/// The values of a query parameter. Each may also be empty.
#[derive(Clone, Copy, Debug)]
pub enum Param {
    /// Any bytes.
    Bytes,
    /// UTF-8.
    Text,
    /// An unsigned integer.
    Unsigned,
    /// `true`, `1`, `yes`, `on`, `false` or `0`; see [`Query::is_set`].
    Switch,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A parameter that may appear several times.
    Repeated(&'static Param),
    /// An option of the stock PD that Basalt cannot honour.
    Refused,
}

impl Input {
    /// Neither parameters nor fields.
    pub const NONE: Input = Input { query: &[], body: Shape::Object(&[]) };

    /// Only these parameters.
    pub const fn query(query: &'static [(&'static str, Param)]) -> Input {
        Input { query, ..Input::NONE }
    }

    /// Only this body.
    pub const fn body(body: Shape) -> Input {
        Input { body, ..Input::NONE }
    }

    /// Prepares a request for its handler, and returns and logs a warning for each part that is ignored. The body's
    /// fields get their declared letter case. It is the handler that requires a parameter or a field.
    ///
    /// # Errors
    /// A message that names the first parameter or field that is unsupported or of the wrong type.
    pub fn admit(&self, request: &mut HttpRequest) -> Result<Vec<String>, String> {
        let mut warnings = Warnings::default();
        request.query = self.admit_query(&request.query, &mut warnings)?;
        if !request.body.trim_ascii().is_empty() && !matches!(self.body, Shape::Plain) {
            request.body = match (self.body.normalize(&request.body, &mut warnings), self.body) {
                (Ok(body), _) => body.to_string().into(),
                (Err(_), Shape::Object([])) => {
                    warnings.0.push("ignored the request body".to_owned());
                    bytes::Bytes::new()
                }
                (Err(error), _) => return Err(format!("invalid request body: {error}")),
            };
        }
        warnings.log(request);
        Ok(warnings.0)
    }

    /// Returns the query without the ignored parameters. As in Go, the first of several values counts.
    fn admit_query(&self, query: &str, warnings: &mut Warnings) -> Result<String, String> {
        let (mut kept, mut seen) = (Vec::new(), std::collections::BTreeSet::new());
        for pair in query.split('&') {
            let Some((name, value)) = Query::parse(pair).0.pop() else { continue };
            let Some((known, param)) = self.query.iter().find(|(known, _)| *known == name) else {
                warnings.ignore("the unknown parameter", &name);
                continue;
            };
            if seen.insert(known) || matches!(param, Param::Repeated(_)) {
                param.check(&value).map_err(|expected| format!("invalid parameter {name:?}; expected {expected}"))?;
                kept.push(pair);
            } else {
                warnings.ignore("a later value of the repeated parameter", &name);
            }
        }
        Ok(kept.join("&"))
    }
}

/// The first distinct parts of a request that are ignored.
#[derive(Default)]
struct Warnings(Vec<String>);

impl Warnings {
    /// The name is percent-encoded, so that it stays text in a header and in the log.
    fn ignore(&mut self, what: &str, name: &str) {
        const ESCAPED: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b'"').add(b'\\').add(b'%');
        if self.0.len() < WARNINGS_MAX {
            let name = percent_encoding::utf8_percent_encode(name, ESCAPED).flat_map(str::chars);
            let warning = format!("ignored {what} {}", name.take(NAME_CHARS_MAX).collect::<String>());
            if !self.0.contains(&warning) {
                self.0.push(warning);
            }
        }
    }

    fn log(&self, request: &HttpRequest) {
        thread_local!(static NEXT_READ_LINE: Cell<Instant> = const { Cell::new(Instant(0)) });
        let is_read = request.method == "GET";
        if self.0.is_empty() || (is_read && executor::now() < NEXT_READ_LINE.get()) {
            return;
        }
        if is_read {
            NEXT_READ_LINE.set(executor::now() + READ_LOG_INTERVAL);
        }
        let call = crate::guarded_http::describe(request);
        tracing::warn!(call, peer = ?request.peer, warnings = %self.0.join("; "), "ignoring a part of an HTTP request");
    }
}

impl Param {
    /// Fails with a description of the valid values.
    fn check(self, value: &[u8]) -> Result<(), String> {
        match (self, std::str::from_utf8(value)) {
            (Param::Refused, _) => Err("none, because it is not supported".to_owned()),
            (Param::Bytes, _) | (_, Ok("")) | (Param::Text, Ok(_)) => Ok(()),
            (Param::Repeated(param), _) => param.check(value),
            (_, Err(_)) => Err("UTF-8".to_owned()),
            (Param::Unsigned, Ok(text)) => text.parse::<u64>().map(drop).map_err(|_| "an unsigned integer".to_owned()),
            (Param::Switch, _) => {
                Param::Word(&["true", "1", "yes", "on", "false", "0"]).check(&value.to_ascii_lowercase())
            }
            (Param::Word(words), Ok(text)) if words.contains(&text) => Ok(()),
            (Param::Word(words), _) => Err(format!("one of {}", words.join(", "))),
        }
    }
}

/// The decoded parameters of a URL query.
#[derive(Debug)]
pub struct Query(Vec<(String, Vec<u8>)>);

impl Query {
    /// Parses `a=1&b=%00`. Malformed escapes are kept literally.
    pub fn parse(text: &str) -> Query {
        let text = text.replace('+', " ");
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let [name, value] = [name, value].map(percent_encoding::percent_decode_str);
            (name.decode_utf8_lossy().into_owned(), value.collect())
        });
        Query(pairs.collect())
    }

    /// Returns the first value of a parameter.
    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.all(name).next()
    }

    /// Returns all values of a parameter.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.0.iter().filter(move |(other, _)| other == name).map(|(_, value)| value.as_slice())
    }

    /// Returns the first value of a parameter if it is UTF-8.
    pub fn text(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.bytes(name)?).ok()
    }

    /// Returns the value of a [`Param::Unsigned`].
    pub fn unsigned(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    /// Returns whether a [`Param::Switch`] is present, and neither `false` nor `0`.
    pub fn is_set(&self, name: &str) -> bool {
        self.text(name).is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
    }
}
