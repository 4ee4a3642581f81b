//! The form of a JSON document, which is checked while the document is parsed, so that an error has its position.

use super::Warnings;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};
use serde_json::{Map, Value};
use std::cell::RefCell;
use std::fmt;

/// The names and shapes of an object's fields. [`OTHER`] or [`OTHER_NAME`] stands for all that are not listed.
pub type Fields = &'static [(&'static str, Shape)];

/// The last name in [`Fields`] of an object whose keys are data.
pub const OTHER: &str = "*";
/// The last name in [`Fields`] of an object whose reader knows further lower-case names.
pub const OTHER_NAME: &str = "*name";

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
    /// An object with some of these fields.
    Object(Fields),
    /// Like [`Shape::Object`], with the fields of both.
    Extended(Fields, Fields),
    /// A field that is unsafe to ignore, such as an option of the stock PD that Basalt cannot honour.
    Refused,
    /// A request's whole body that is not JSON. Its handler gets it unchanged.
    Plain,
}

impl Shape {
    /// Checks a file strictly: each field must be known, in its letter case, and appear once.
    ///
    /// # Errors
    /// The first mismatch, with its line and column.
    pub fn check(self, json: &[u8]) -> Result<(), serde_json::Error> {
        Checker { shape: self, field: "", warnings: None }.parse(json).map(drop)
    }

    /// Reads a request's body as Go does: names match in any letter case, unknown fields are dropped, and the last of
    /// a repeated field counts.
    pub(super) fn normalize(self, json: &[u8], warnings: &mut Warnings) -> Result<Value, serde_json::Error> {
        let shared = RefCell::new(std::mem::take(warnings));
        let outcome = Checker { shape: self, field: "", warnings: Some(&shared) }.parse(json);
        *warnings = shared.into_inner();
        outcome
    }
}

/// Reads one value.
#[derive(Clone, Copy)]
struct Checker<'a> {
    shape: Shape,
    /// The innermost field around the value, or empty.
    field: &'a str,
    /// `None` in a strict check.
    warnings: Option<&'a RefCell<Warnings>>,
}

impl Checker<'_> {
    fn parse(self, json: &[u8]) -> Result<Value, serde_json::Error> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        let value = self.deserialize(&mut deserializer)?;
        deserializer.end().map(|()| value)
    }

    fn scalar<E: Error>(self, is_match: bool, found: Unexpected<'_>, value: impl Into<Value>) -> Result<Value, E> {
        if is_match || matches!(self.shape, Shape::Any) { Ok(value.into()) } else { Err(E::invalid_type(found, &self)) }
    }

    /// Returns the name under which the handler reads `field`, if it is the `declared` one.
    fn match_name(self, declared: &str, field: &str) -> Option<String> {
        match declared {
            OTHER => Some(field.to_owned()),
            OTHER_NAME => Some(field.to_ascii_lowercase()),
            _ if self.warnings.is_some() => declared.eq_ignore_ascii_case(field).then(|| declared.to_owned()),
            _ => (declared == field).then(|| declared.to_owned()),
        }
    }
}

impl<'de> DeserializeSeed<'de> for Checker<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Checker<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.shape {
            Shape::Any | Shape::Plain => "a value",
            Shape::Bool => "true or false",
            Shape::Unsigned => "an unsigned integer",
            Shape::Text => "a string",
            Shape::List(_) => "a list",
            Shape::Object(_) | Shape::Extended(..) => "an object",
            Shape::Refused => "no value, because Basalt supports none",
        })?;
        if self.field.is_empty() { Ok(()) } else { write!(f, " in {:?}", self.field) }
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        self.scalar(matches!(self.shape, Shape::Bool), Unexpected::Bool(value), value)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        self.scalar(matches!(self.shape, Shape::Unsigned), Unexpected::Unsigned(value), value)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        self.scalar(false, Unexpected::Signed(value), value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        self.scalar(false, Unexpected::Float(value), value)
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        self.scalar(matches!(self.shape, Shape::Text), Unexpected::Str(value), value)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let shape = match self.shape {
            Shape::Any => Shape::Any,
            Shape::List(item) => *item,
            _ => return Err(Error::invalid_type(Unexpected::Other("list"), &self)),
        };
        std::iter::from_fn(|| items.next_element_seed(Checker { shape, ..self }).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let (fields, more): (Fields, Fields) = match self.shape {
            Shape::Any => (&[(OTHER, Shape::Any)], &[]),
            Shape::Object(fields) => (fields, &[]),
            Shape::Extended(fields, more) => (fields, more),
            _ => return Err(Error::invalid_type(Unexpected::Other("object"), &self)),
        };
        let (known, mut read) = (fields.iter().chain(more), Map::new());
        let is_closed = matches!(known.clone().next_back(), Some(&(OTHER, Shape::Refused)));
        let known = known.filter(|(name, _)| !is_closed || *name != OTHER);
        while let Some(field) = object.next_key::<String>()? {
            let found = known.clone().find_map(|(name, shape)| Some((self.match_name(name, &field)?, *shape)));
            let Some((name, shape)) = found else {
                let Some(warnings) = self.warnings.filter(|_| !is_closed) else {
                    let names = known.map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
                    return Err(Error::custom(format!("unknown field {field:?} (expected one of {names})")));
                };
                warnings.borrow_mut().ignore("the unknown field", &field);
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            if read.contains_key(&name) {
                let warnings =
                    self.warnings.ok_or_else(|| A::Error::custom(format!("the field {field:?} is repeated")))?;
                warnings.borrow_mut().ignore("an earlier value of the repeated field", &field);
            }
            read.insert(name, object.next_value_seed(Checker { shape, field: &field, warnings: self.warnings })?);
        }
        Ok(Value::Object(read))
    }
}
