//! Builds requests from the protocol's descriptors, with a key in every field that takes one.

use std::collections::BTreeMap;

use prost::Message as _;
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use proto::shallow::wire::put_prefix;

const STARTS: [&str; 9] =
    ["key", "keys", "start", "start_key", "primary_lock", "primary_key", "secondaries", "split_key", "split_keys"];
const ENDS: [&str; 3] = ["end", "end_key", "range_end"];
/// The other bytes fields of requests with keys.
const DATA: [&str; 3] = ["value", "previous_value", "data"];
/// Messages in requests whose keys select nothing.
const IGNORED: [&str; 3] = ["context", "header", "error"];
/// Reaches a transaction within a transaction.
const DEPTH_MAX: usize = 5;

pub(super) struct Protocol {
    pub(super) files: FileDescriptorSet,
    messages: BTreeMap<String, DescriptorProto>,
}

/// A field with a key: the field numbers that lead to it, and whether it ends a range.
#[derive(Clone, Debug)]
pub(super) struct KeyField {
    pub(super) path: Vec<i32>,
    pub(super) is_end: bool,
}

impl Protocol {
    pub(super) fn load() -> Protocol {
        let files = FileDescriptorSet::decode(proto::DESCRIPTOR_SET).expect("descriptors");
        let scoped = |scope: &str, messages: &[DescriptorProto]| -> Vec<_> {
            messages.iter().map(|message| (format!("{scope}.{}", message.name()), message.clone())).collect()
        };
        let mut pending: Vec<_> =
            files.file.iter().flat_map(|file| scoped(&format!(".{}", file.package()), &file.message_type)).collect();
        let mut messages = BTreeMap::new();
        while let Some((name, message)) = pending.pop() {
            pending.extend(scoped(&name, &message.nested_type));
            messages.insert(name, message);
        }
        Protocol { files, messages }
    }

    pub(super) fn fields(&self, message: &str) -> &[FieldDescriptorProto] {
        &self.messages[message].field
    }

    /// Returns all key fields of a message.
    pub(super) fn key_fields(&self, message: &str) -> Vec<KeyField> {
        self.key_fields_below(message, &[])
    }

    fn key_fields_below(&self, message: &str, parent: &[i32]) -> Vec<KeyField> {
        let mut found = Vec::new();
        for field in self.fields(message) {
            let (path, name) = ([parent, &[field.number()]].concat(), field.name());
            match field.r#type() {
                Type::Bytes if DATA.contains(&name) => {}
                Type::Bytes => {
                    assert!(STARTS.contains(&name) || ENDS.contains(&name), "is {message}.{name} a key?");
                    found.push(KeyField { path, is_end: ENDS.contains(&name) });
                }
                Type::Message if !IGNORED.contains(&name) && path.len() < DEPTH_MAX => {
                    found.extend(self.key_fields_below(field.type_name(), &path));
                }
                _ => {}
            }
        }
        found
    }

    /// Encodes a message whose key fields have the given values. Of a `oneof`, it has the alternative on the path
    /// `chosen`, or else the first.
    pub(super) fn encode(&self, message: &str, values: &[(&[i32], &[u8])], chosen: &[i32]) -> Vec<u8> {
        let fields = self.fields(message);
        let is_chosen = |field: &FieldDescriptorProto| chosen.first() == Some(&field.number());
        let mut out = Vec::new();
        for field in fields {
            let mut siblings =
                fields.iter().filter(|other| other.oneof_index.is_some() && other.oneof_index == field.oneof_index);
            let alternative = siblings.clone().find(|other| is_chosen(other)).or_else(|| siblings.next());
            let inner: Vec<_> = values
                .iter()
                .filter(|(path, _)| path[0] == field.number())
                .map(|(path, key)| (&path[1..], *key))
                .collect();
            if inner.is_empty() || alternative.is_some_and(|other| other != field) {
                continue;
            }
            let bytes = match field.r#type() {
                Type::Bytes => inner[0].1.to_vec(),
                _ => self.encode(field.type_name(), &inner, if is_chosen(field) { &chosen[1..] } else { &[] }),
            };
            put_prefix(field.number() as u32, bytes.len(), &mut out);
            out.extend(bytes);
        }
        out
    }
}
