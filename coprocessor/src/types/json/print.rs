//! Formats JSON as TiDB does.

use std::fmt::{self, Display, Formatter, Write};

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;

use super::{JsonRef, Node};
use crate::types::Shortest;

impl Display for JsonRef<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.node() {
            Node::Array(array) => {
                f.write_char('[')?;
                for (position, element) in array.values().enumerate() {
                    f.write_str(separator(position))?;
                    element.fmt(f)?;
                }
                f.write_char(']')
            }
            Node::Object(object) => {
                f.write_char('{')?;
                for (position, (key, value)) in object.members().enumerate() {
                    f.write_str(separator(position))?;
                    write_string(key, f)?;
                    f.write_str(": ")?;
                    value.fmt(f)?;
                }
                f.write_char('}')
            }
            Node::Null => f.write_str("null"),
            Node::Bool(value) => write!(f, "{value}"),
            Node::Int(value) => write!(f, "{value}"),
            Node::Uint(value) => write!(f, "{value}"),
            Node::Double(value) if value.abs() >= 1e21 => f.write_str(&format!("{value:e}").replace('e', "e+")),
            Node::Double(value) if value.abs() < 1e-6 && value != 0.0 => write!(f, "{:e}", Shortest(value)),
            Node::Double(value) => Shortest(value).fmt(f),
            Node::String(text) => write_string(text, f),
            Node::Opaque(tp, bytes) => write!(f, "\"base64:type{tp}:{}\"", Base64Display::new(bytes, &STANDARD)),
            Node::Time(time) => write!(f, "\"{time}\""),
            Node::Duration(duration) => write!(f, "\"{}\"", duration.with_fsp(6)),
        }
    }
}

fn separator(position: usize) -> &'static str {
    if position > 0 { ", " } else { "" }
}

fn write_string(text: &[u8], f: &mut Formatter<'_>) -> fmt::Result {
    let needs_escape = |c: &char| matches!(c, ..' ' | '"' | '\\' | '\u{2028}' | '\u{2029}');
    f.write_char('"')?;
    for chunk in text.utf8_chunks() {
        let mut rest = chunk.valid();
        while let Some((position, c)) = rest.char_indices().find(|(_, c)| needs_escape(c)) {
            f.write_str(&rest[..position])?;
            match c {
                '"' | '\\' | '\n' | '\r' | '\t' => write!(f, "{}", c.escape_default())?,
                _ => write!(f, "\\u{:04x}", u32::from(c))?,
            }
            rest = &rest[position + c.len_utf8()..];
        }
        f.write_str(rest)?;
        chunk.invalid().iter().try_for_each(|_| f.write_str("\\ufffd"))?;
    }
    f.write_char('"')
}
