//! Reads from a request what tells its sender apart, without copying anything.

use std::net::IpAddr;

use bytes::Bytes;
use proto::kvrpcpb::Context;
use proto::shallow::tag;
use proto::shallow::wire::{Fields, Value};
use shard::Origin;

use crate::shared::Label;
use crate::shared::metering::USERS_MAX;
use crate::types::command;

/// The field number of the `kvrpcpb.Context` in a request.
const CONTEXT: u32 = 1;
/// Field numbers of `kvrpcpb.Context`.
const TAG: u32 = 18;
const SOURCE: u32 = 24;
const RESOURCE_CONTROL: u32 = 28;
/// The field number of the group's name in `kvrpcpb.ResourceControlContext`.
const GROUP: u32 = 1;

/// A longer tag counts as none, because a part of it would be another tag. TiDB's tags have up to 150 bytes.
const TAG_BYTES_MAX: usize = 256;
/// Longer sources and names of groups are cut.
const NAME_BYTES_MAX: usize = 64;
/// The fields of a message that are searched. A request may have millions.
const FIELDS_MAX: usize = 64;

/// Identifies a label: its user, and a hash of the rest. No user can craft a label that is counted as another user's.
pub(super) type Key = u64;
const USER_BITS: u32 = USERS_MAX.ilog2() + 1;

/// The parts of a label that come from the request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Marks<'a> {
    command: u32,
    keyspace: Option<u32>,
    tag: &'a [u8],
    source: &'a [u8],
    group: &'a [u8],
}

impl<'a> Marks<'a> {
    /// Takes the marks of a decoded context.
    #[inline]
    pub(crate) fn of(command: u32, context: &'a Context) -> Marks<'a> {
        let group = context.resource_control_context.as_ref().map_or("", |control| &control.resource_group_name);
        let (tag, source, group) =
            (&context.resource_group_tag[..], context.request_source.as_bytes(), group.as_bytes());
        Marks { command, keyspace: None, tag, source, group }.bounded()
    }

    /// Takes the marks of an encoded request.
    pub(crate) fn parse(command: u32, request: &'a [u8]) -> Marks<'a> {
        let mut marks = Marks { command, ..Marks::default() };
        for field in fields(first(request, CONTEXT).unwrap_or_default()) {
            match field {
                (TAG, Value::Bytes(tag)) => marks.tag = tag,
                (SOURCE, Value::Bytes(source)) => marks.source = source,
                (RESOURCE_CONTROL, Value::Bytes(control)) => marks.group = first(control, GROUP).unwrap_or_default(),
                _ => {}
            }
        }
        marks.bounded()
    }

    #[inline]
    fn bounded(self) -> Marks<'a> {
        let cut = |name: &'a [u8]| &name[..name.len().min(NAME_BYTES_MAX)];
        let tag = if self.tag.len() <= TAG_BYTES_MAX { self.tag } else { &[] };
        Marks { tag, source: cut(self.source), group: cut(self.group), ..self }
    }

    /// Adds the keyspace of the request's first key. Not all clients name their keyspace in the context.
    pub(super) fn with_keyspace(self, request: &[u8]) -> Marks<'a> {
        let path: &[u32] = match self.command {
            tag::PREWRITE | tag::PESSIMISTIC_LOCK | tag::FLUSH | tag::RAW_BATCH_PUT => &[2, 2],
            tag::COPROCESSOR | tag::RAW_COPROCESSOR => &[4, 1],
            tag::RAW_BATCH_SCAN => &[2, 1],
            command::RAW_CHECKSUM => &[3, 1],
            tag::COMMIT | tag::BATCH_ROLLBACK | tag::SCAN_LOCK => &[3],
            tag::PESSIMISTIC_ROLLBACK => &[4],
            tag::RESOLVE_LOCK => &[5],
            _ => &[2],
        };
        let keyspace = match path.iter().try_fold(request, |message, field| first(message, *field)) {
            Some(&[b'r' | b'x', high, middle, low, ..]) => Some(u32::from_be_bytes([0, high, middle, low])),
            _ => None,
        };
        Marks { keyspace, ..self }
    }

    /// Returns the port and the command. They tell apart only the requests that have no tag.
    fn details(&self, origin: &Origin) -> Option<(u16, u32)> {
        self.tag.is_empty().then_some((origin.port, self.command))
    }

    #[inline]
    pub(super) fn key(&self, origin: &Origin) -> Key {
        let host = match origin.host {
            Some(IpAddr::V4(host)) => host.to_bits().into(),
            Some(IpAddr::V6(host)) => mix_bytes(SEED, &host.octets()),
            None => u64::MAX,
        };
        let (port, command) = self.details(origin).unwrap_or_default();
        let keyspace = self.keyspace.unwrap_or(u32::MAX);
        let hash = mix(mix(SEED, host), u64::from(keyspace) << 32 | u64::from(command) << 16 | u64::from(port));
        // The lengths keep the fields apart.
        let hash = mix(hash, (self.tag.len() << 16 | self.source.len() << 8 | self.group.len()) as u64);
        let hash = mix_bytes(mix_bytes(mix_bytes(hash, self.tag), self.source), self.group);
        hash << USER_BITS | u64::from(origin.user)
    }

    /// Copies the marks, because a slice would keep the buffer of its whole message alive.
    pub(super) fn label(&self, origin: &Origin) -> Label {
        let (port, command) = self.details(origin).map_or((0, ""), |(port, tag)| (port, command::name(tag)));
        let [tag, source, group] = [self.tag, self.source, self.group].map(Bytes::copy_from_slice);
        Label { keyspace: self.keyspace, user: origin.user, host: origin.host, port, command, tag, source, group }
    }
}

/// An odd number with evenly mixed bits.
const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// Each get of TiDB hashes about 100 bytes. With `base::hash`, that alone would take 3% of its instructions.
#[inline]
fn mix(hash: u64, word: u64) -> u64 {
    let product = u128::from(hash ^ word) * u128::from(SEED);
    product as u64 ^ (product >> 64) as u64
}

/// The last word may overlap the one before it, so the caller must also mix in the length.
#[inline]
fn mix_bytes(hash: u64, bytes: &[u8]) -> u64 {
    let last = match (bytes.last_chunk::<8>(), bytes.first_chunk::<4>().zip(bytes.last_chunk::<4>())) {
        (Some(last), _) => u64::from_le_bytes(*last),
        (_, Some((first, last))) => u64::from(u32::from_le_bytes(*first)) << 32 | u64::from(u32::from_le_bytes(*last)),
        _ => bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    };
    mix(bytes.as_chunks::<8>().0.iter().fold(hash, |hash, word| mix(hash, u64::from_le_bytes(*word))), last)
}

fn fields(message: &[u8]) -> impl Iterator<Item = (u32, Value<'_>)> {
    Fields::new(message).map_while(Result::ok).take(FIELDS_MAX)
}

fn first(message: &[u8], number: u32) -> Option<&[u8]> {
    fields(message).find(|(field, _)| *field == number)?.1.message(number).ok()
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb as kv;
    use proto::rpc::encode;

    use super::*;

    #[test]
    fn an_encoded_request_has_the_marks_of_its_context() {
        for (length, kept) in [(0, 0), (TAG_BYTES_MAX, TAG_BYTES_MAX), (TAG_BYTES_MAX + 1, 0)] {
            let control = kv::ResourceControlContext { resource_group_name: "batch".into(), ..Default::default() };
            let context = Context {
                resource_group_tag: vec![7; length].into(),
                request_source: "s".repeat(1000),
                resource_control_context: Some(control),
                ..Context::default()
            };
            let request = encode(&kv::GetRequest { context: Some(context.clone()), ..Default::default() });
            let marks = Marks::parse(tag::GET, &request);
            assert_eq!(marks, Marks::of(tag::GET, &context));
            assert_eq!((marks.tag.len(), marks.source.len(), marks.group), (kept, NAME_BYTES_MAX, &b"batch"[..]));
        }
    }

    #[test]
    fn every_byte_of_a_mark_and_the_user_change_the_key() {
        let mut keys = Vec::new();
        for (length, position) in (1..=40).flat_map(|length| (0..length).map(move |position| (length, position))) {
            let (mut text, none) = (vec![0; length], Marks::default());
            text[position] = 1;
            for marks in [Marks { tag: &text, ..none }, Marks { source: &text, ..none }, Marks { group: &text, ..none }]
            {
                keys.extend([0, USERS_MAX as u32].map(|user| marks.key(&Origin { user, ..Origin::default() })));
            }
        }
        assert_eq!(std::collections::BTreeSet::from_iter(&keys).len(), keys.len());
    }

    #[test]
    fn the_keyspace_is_that_of_the_first_key() {
        let key = Bytes::from_static(b"x\x00\x01\x02key");
        let (keys, ranges) = (vec![key.clone()], vec![kv::KeyRange { start_key: key.clone(), ..Default::default() }]);
        let mutations = vec![kv::Mutation { key: key.clone(), ..Default::default() }];
        let pairs = vec![kv::KvPair { key: key.clone(), ..Default::default() }];
        let tasks = vec![proto::coprocessor::KeyRange { start: key.clone(), ..Default::default() }];
        for (command, request) in [
            (tag::GET, encode(&kv::GetRequest { key, ..Default::default() })),
            (tag::PREWRITE, encode(&kv::PrewriteRequest { mutations, ..Default::default() })),
            (tag::COMMIT, encode(&kv::CommitRequest { start_version: 1, keys: keys.clone(), ..Default::default() })),
            (tag::RESOLVE_LOCK, encode(&kv::ResolveLockRequest { keys, ..Default::default() })),
            (tag::RAW_BATCH_PUT, encode(&kv::RawBatchPutRequest { pairs, ..Default::default() })),
            (command::RAW_CHECKSUM, encode(&kv::RawChecksumRequest { ranges, ..Default::default() })),
            (tag::COPROCESSOR, encode(&proto::coprocessor::Request { ranges: tasks, ..Default::default() })),
        ] {
            assert_eq!(Marks::parse(command, &request).with_keyspace(&request).keyspace, Some(258), "{command}");
        }
        let short = encode(&kv::GetRequest { key: "x1".into(), ..Default::default() });
        assert_eq!(Marks::parse(tag::GET, &short).with_keyspace(&short).keyspace, None);
    }
}
