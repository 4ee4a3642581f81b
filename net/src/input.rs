//! Declares the query parameters and the JSON body that an HTTP route takes.
//!
//! A handler reads only the names that it knows, and takes a default for what it cannot read. A misspelt filter would
//! therefore widen a change instead of failing it. [`Input::check`] refuses such a request before the handler runs.

use crate::server::plain::HttpRequest;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor};
use std::collections::BTreeSet;
use std::fmt;

/// The names and shapes of an object's fields. The name [`OTHER`] stands for all that are not listed.
pub type Fields = &'static [(&'static str, Shape)];

/// The last name in [`Fields`] of an object whose keys are data.
pub const OTHER: &str = "*";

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
    /// `true`, `false`, `1` or `0`; see [`Query::is_set`].
    Switch,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A parameter that may appear several times.
    Repeated(&'static Param),
}

/// The form of a JSON value. Each may also be `null`, which Go writes for what is absent.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    /// A value that its reader checks itself.
    Any,
    /// `true` or `false`.
    Bool,
    /// An unsigned integer.
    Unsigned,
    /// A string.
    Text,
    /// A list of such items.
    List(&'static Shape),
    /// An object with some of these fields, each at most once.
    Object(Fields),
    /// Like [`Shape::Object`], with the fields of both.
    Extended(Fields, Fields),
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

    /// Checks a request. It is the handler that requires a parameter or a field.
    ///
    /// # Errors
    /// A message that names the first parameter or field that is unknown, repeated or of the wrong type.
    pub fn check(&self, request: &HttpRequest) -> Result<(), String> {
        let query = Query::parse(&request.query);
        for (name, value) in &query.0 {
            let Some((_, param)) = self.query.iter().find(|(known, _)| known == name) else {
                return Err(format!("unknown parameter {name:?}; expected {}", names(self.query.iter())));
            };
            if !matches!(param, Param::Repeated(_)) && query.all(name).count() > 1 {
                return Err(format!("the parameter {name:?} is repeated; give it once"));
            }
            param.check(value).map_err(|expected| format!("invalid parameter {name:?}; expected {expected}"))?;
        }
        if request.body.trim_ascii().is_empty() {
            return Ok(());
        }
        self.body.check(&request.body).map_err(|error| format!("invalid request body: {error}"))
    }
}

fn names<'a, T: 'a>(known: impl Iterator<Item = &'a (&'static str, T)>) -> String {
    let names: Vec<&str> = known.map(|(name, _)| *name).collect();
    if names.is_empty() { "none".to_owned() } else { format!("one of {}", names.join(", ")) }
}

impl Param {
    /// Fails with a description of the valid values.
    fn check(self, value: &[u8]) -> Result<(), String> {
        match (self, std::str::from_utf8(value)) {
            (Param::Bytes, _) | (_, Ok("")) | (Param::Text, Ok(_)) => Ok(()),
            (Param::Repeated(param), _) => param.check(value),
            (_, Err(_)) => Err("UTF-8".to_owned()),
            (Param::Unsigned, Ok(text)) => text.parse::<u64>().map(drop).map_err(|_| "an unsigned integer".to_owned()),
            (Param::Switch, _) => Param::Word(&["true", "false", "1", "0"]).check(&value.to_ascii_lowercase()),
            (Param::Word(words), Ok(text)) if words.contains(&text) => Ok(()),
            (Param::Word(words), _) => Err(format!("one of {}", words.join(", "))),
        }
    }
}

impl Shape {
    /// Checks a JSON document.
    ///
    /// # Errors
    /// The first mismatch, with its line and column.
    pub fn check(self, json: &[u8]) -> Result<(), serde_json::Error> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        Checker { shape: self, field: "" }.deserialize(&mut deserializer)?;
        deserializer.end()
    }
}

/// Checks one value while it is parsed, so that an error has its position.
#[derive(Clone, Copy)]
struct Checker<'a> {
    shape: Shape,
    /// The innermost field around the value, or empty.
    field: &'a str,
}

impl Checker<'_> {
    fn scalar<E: Error>(self, is_match: bool, found: Unexpected<'_>) -> Result<(), E> {
        if is_match || matches!(self.shape, Shape::Any) { Ok(()) } else { Err(E::invalid_type(found, &self)) }
    }
}

impl<'de> DeserializeSeed<'de> for Checker<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Checker<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.shape {
            Shape::Any => "a value",
            Shape::Bool => "true or false",
            Shape::Unsigned => "an unsigned integer",
            Shape::Text => "a string",
            Shape::List(_) => "a list",
            Shape::Object(_) | Shape::Extended(..) => "an object",
        })?;
        if self.field.is_empty() { Ok(()) } else { write!(f, " in {:?}", self.field) }
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(matches!(self.shape, Shape::Bool), Unexpected::Bool(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.scalar(matches!(self.shape, Shape::Unsigned), Unexpected::Unsigned(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.scalar(false, Unexpected::Signed(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.scalar(false, Unexpected::Float(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.scalar(matches!(self.shape, Shape::Text), Unexpected::Str(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let shape = match self.shape {
            Shape::Any => Shape::Any,
            Shape::List(item) => *item,
            _ => return Err(Error::invalid_type(Unexpected::Other("list"), &self)),
        };
        while items.next_element_seed(Checker { shape, ..self })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let (fields, more): (Fields, Fields) = match self.shape {
            Shape::Any => (&[(OTHER, Shape::Any)], &[]),
            Shape::Object(fields) => (fields, &[]),
            Shape::Extended(fields, more) => (fields, more),
            _ => return Err(Error::invalid_type(Unexpected::Other("object"), &self)),
        };
        let (known, mut seen) = (fields.iter().chain(more), BTreeSet::new());
        while let Some(field) = object.next_key::<String>()? {
            let Some(&(_, shape)) = known.clone().find(|(name, _)| *name == field || *name == OTHER) else {
                return Err(Error::custom(format!("unknown field {field:?} (expected {})", names(known))));
            };
            if seen.contains(&field) {
                return Err(Error::custom(format!("the field {field:?} is repeated")));
            }
            object.next_value_seed(Checker { shape, field: &field })?;
            seen.insert(field);
        }
        Ok(())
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
