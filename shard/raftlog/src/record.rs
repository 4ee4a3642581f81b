//! Log records and their encoding. A record never spans blocks.
//!
//! See docs/reference/formats.md for the layout. Integers are LEB128 unless stated otherwise.

use base::codec::{DecodeError, decode_varint, encode_varint};
use base::{PeerId, RegionId};
use bytes::Bytes;
use prost::encoding::encoded_len_varint;

use super::COUNTER_MAX;

/// The persistent Raft state of a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the peer has seen.
    pub term: u64,
    /// The peer that it voted for in that term, or 0.
    pub vote: u64,
    /// Highest index known committed.
    pub commit: u64,
}

/// The index and term of a Raft entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Position {
    pub index: u64,
    pub term: u64,
}

/// A Raft entry. Its index is implied by its position in a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Term of the entry.
    pub term: u64,
    /// The encoded `eraftpb.Entry`.
    pub data: Bytes,
}

/// An entry that the log can encode into a block. It is read back as a [`LogEntry`].
pub trait EntryData {
    /// Returns the term of the entry.
    fn term(&self) -> u64;
    /// Returns the number of bytes that [`encode`](Self::encode) appends.
    fn encoded_len(&self) -> usize;
    /// Appends the encoded `eraftpb.Entry`.
    fn encode(&self, out: &mut Vec<u8>);
}

impl EntryData for LogEntry {
    fn term(&self) -> u64 {
        self.term
    }

    fn encoded_len(&self) -> usize {
        self.data.len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.data);
    }
}

/// A log record. Records of a peer whose id is below that of the region's newest peer are rejected.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Record {
    /// The peer's new hard state.
    HardState { region: RegionId, peer: PeerId, state: HardState },
    /// Consecutive entries that replace all those at or above `first_index`.
    Entries { region: RegionId, peer: PeerId, first_index: u64, entries: Vec<LogEntry> },
    /// Entries up to and including `at` are no longer needed.
    Truncated { region: RegionId, peer: PeerId, at: Position },
    /// Marks a peer that may have lost durable records, or clears the mark at an administrator's request.
    CorruptionMark { region: RegionId, peer: PeerId, is_corrupt: bool },
    /// A peer lifecycle event.
    Lifecycle(Lifecycle),
}

/// An event that creates, splits, merges, migrates or destroys peers, or changes data outside Raft. It stays in the log
/// until the engine has flushed its effects ([`RaftLog::flushed`](super::RaftLog::flushed)).
#[derive(Clone, Debug, PartialEq)]
pub struct Lifecycle {
    /// The event number, which increases within the shard.
    pub event: u64,
    /// The kind of event.
    pub kind: LifecycleKind,
    /// The affected region, or 0 for an event of the whole shard.
    pub region: RegionId,
    /// The affected peer, or 0 for an event of the whole shard.
    pub peer: PeerId,
    /// The region's state at the event.
    pub scope: Scope,
    /// The effects on the peers' Raft logs, in order.
    pub effects: Vec<LogEffect>,
    /// Further data in the shard's own format.
    pub payload: Bytes,
}

/// A region's state at a lifecycle event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// `metapb.RegionEpoch.conf_ver`.
    pub conf_ver: u64,
    /// `metapb.RegionEpoch.version`.
    pub version: u64,
    /// Start key, inclusive, without the data prefix.
    pub start: Bytes,
    /// End key, exclusive. Empty means unbounded.
    pub end: Bytes,
    /// Entries up to this index were applied before the event.
    pub applied: u64,
    /// Number of the peer's migration between shards, or 0 if it has never migrated.
    pub migration_number: u64,
}

/// The effect of a lifecycle record on a peer's Raft log.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum LogEffect {
    /// Creates or resets the peer's log, with `entries` from `truncated.index + 1` on. The hard state of an existing
    /// peer never regresses.
    Start { region: RegionId, peer: PeerId, hard_state: HardState, truncated: Position, entries: Vec<LogEntry> },
    /// Removes the hard state and entries of the peer, and of older peers of its region.
    End { region: RegionId, peer: PeerId },
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $code:literal),+ $(,)?) => {
        /// The kind of a lifecycle record. The numbers are part of the disk format.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum LifecycleKind { $($(#[$doc])* $name = $code),+ }

        impl LifecycleKind {
            /// All kinds.
            pub const ALL: &'static [LifecycleKind] = &[$(LifecycleKind::$name),+];

            fn from_code(code: u8) -> Option<LifecycleKind> {
                match code { $($code => Some(LifecycleKind::$name),)+ _ => None }
            }
        }
    };
}

kinds! {
    /// A peer was created (bootstrap, or the first message of a new replica).
    Created = 1,
    /// A region was split, which starts the logs of the new regions.
    Split = 2,
    /// A peer migrated to this shard.
    MigratedIn = 3,
    /// A peer migrated to another shard.
    MigratedOut = 4,
    /// A peer was removed, or its region was merged into another.
    Destroyed = 5,
    /// A Raft snapshot is about to be applied.
    Applying = 6,
    /// A Raft snapshot was applied.
    Applied = 7,
    /// A range was destroyed outside Raft.
    DestroyRange = 8,
    /// The shard's identity.
    Ident = 9,
    /// A region prepared to merge into a neighbour.
    PrepareMerge = 10,
    /// A region absorbed its neighbour.
    CommitMerge = 11,
    /// A prepared merge was rolled back.
    RollbackMerge = 12,
}

const HARD_STATE: u8 = 1;
const ENTRIES: u8 = 2;
const TRUNCATED: u8 = 3;
const CORRUPTION_MARK: u8 = 4;
const LIFECYCLE: u8 = 5;
/// Set in the kind byte of a record that a purge rewrote. Such a record only restates live data.
const REWRITTEN: u8 = 0x80;
const EFFECT_START: u8 = 1;
const EFFECT_END: u8 = 2;

/// Encodes a record. `rewritten` marks it as a copy that a purge made.
pub(crate) fn encode(record: &Record, rewritten: bool) -> Encoded<'_, LogEntry> {
    let mut head = Vec::new();
    let (kind, numbers): (u8, &[u64]) = match record {
        Record::HardState { region, peer, state } => {
            (HARD_STATE, &[region.0, peer.0, state.term, state.vote, state.commit])
        }
        Record::Entries { region, peer, first_index, entries } => {
            return encode_run((*region, *peer), *first_index, entries, rewritten);
        }
        Record::Truncated { region, peer, at } => (TRUNCATED, &[region.0, peer.0, at.index, at.term]),
        Record::CorruptionMark { region, peer, is_corrupt } => {
            (CORRUPTION_MARK, &[region.0, peer.0, u64::from(*is_corrupt)])
        }
        Record::Lifecycle(lifecycle) => {
            encode_lifecycle(lifecycle, &mut head);
            (LIFECYCLE, &[])
        }
    };
    Encoded::new(kind, rewritten, numbers, head, &[])
}

/// Like [`encode`], for a [`Record::Entries`].
pub(crate) fn encode_run<E: EntryData>(
    (region, peer): (RegionId, PeerId),
    first_index: u64,
    entries: &[E],
    rewritten: bool,
) -> Encoded<'_, E> {
    Encoded::new(ENTRIES, rewritten, &[region.0, peer.0, first_index, entries.len() as u64], Vec::new(), entries)
}

/// The most integers at the start of a record's body.
const NUMBERS_MAX: usize = 5;

/// A record whose encoded length is known, so that it can be assigned to a block before its entries are copied.
pub(crate) struct Encoded<'a, E> {
    kind: u8,
    body_len: usize,
    /// The body is the first `count` of `numbers`, then `head`, then the entries of `tail`.
    numbers: [u64; NUMBERS_MAX],
    count: usize,
    head: Vec<u8>,
    tail: &'a [E],
}

impl<'a, E: EntryData> Encoded<'a, E> {
    #[inline]
    fn new(kind: u8, rewritten: bool, used: &[u64], head: Vec<u8>, tail: &'a [E]) -> Encoded<'a, E> {
        let mut numbers = [0; NUMBERS_MAX];
        numbers[..used.len()].copy_from_slice(used);
        let numbers_len: usize = used.iter().copied().map(encoded_len_varint).sum();
        let body_len = numbers_len + head.len() + tail.iter().map(entry_len).sum::<usize>();
        Encoded { kind: kind | if rewritten { REWRITTEN } else { 0 }, body_len, numbers, count: used.len(), head, tail }
    }

    /// Returns the number of bytes that [`put`](Self::put) appends.
    pub(crate) fn len(&self) -> usize {
        1 + encoded_len_varint(self.body_len as u64) + self.body_len
    }

    /// Appends the record.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let end = out.len() + self.len();
        // Include the block's padding, which would otherwise cause another reallocation.
        out.reserve(self.len() + 3);
        out.push(self.kind);
        encode_varint(self.body_len as u64, out);
        varints(out, &self.numbers[..self.count]);
        out.extend_from_slice(&self.head);
        self.tail.iter().for_each(|entry| encode_entry(entry, out));
        assert_eq!(out.len(), end, "the encoded length must match the computed length");
    }
}

fn varints(out: &mut Vec<u8>, values: &[u64]) {
    values.iter().for_each(|&value| encode_varint(value, out));
}

fn bytes(out: &mut Vec<u8>, value: &[u8]) {
    encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

fn encode_hard_state(state: &HardState, out: &mut Vec<u8>) {
    varints(out, &[state.term, state.vote, state.commit]);
}

fn encode_entries(entries: &[LogEntry], out: &mut Vec<u8>) {
    out.reserve(entries.iter().map(|entry| entry.data.len() + 12).sum());
    encode_varint(entries.len() as u64, out);
    entries.iter().for_each(|entry| encode_entry(entry, out));
}

fn encode_entry(entry: &impl EntryData, out: &mut Vec<u8>) {
    varints(out, &[entry.term(), entry.encoded_len() as u64]);
    entry.encode(out);
}

fn entry_len(entry: &impl EntryData) -> usize {
    let len = entry.encoded_len();
    encoded_len_varint(entry.term()) + encoded_len_varint(len as u64) + len
}

fn encode_lifecycle(lifecycle: &Lifecycle, out: &mut Vec<u8>) {
    let Lifecycle { event, kind, region, peer, scope, effects, payload } = lifecycle;
    encode_varint(*event, out);
    out.push(*kind as u8);
    varints(out, &[region.0, peer.0]);
    varints(out, &[scope.conf_ver, scope.version, scope.applied, scope.migration_number]);
    bytes(out, &scope.start);
    bytes(out, &scope.end);
    encode_varint(effects.len() as u64, out);
    for effect in effects {
        match effect {
            LogEffect::Start { region, peer, hard_state, truncated, entries } => {
                out.push(EFFECT_START);
                varints(out, &[region.0, peer.0]);
                encode_hard_state(hard_state, out);
                varints(out, &[truncated.index, truncated.term]);
                encode_entries(entries, out);
            }
            LogEffect::End { region, peer } => {
                out.push(EFFECT_END);
                varints(out, &[region.0, peer.0]);
            }
        }
    }
    bytes(out, payload);
}

/// A decoded record and its encoded length.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Framed {
    pub(crate) record: Record,
    pub(crate) rewritten: bool,
    pub(crate) len: usize,
}

/// Decodes the records of a block. Entry data are slices of `records`.
pub(crate) fn decode_all(mut records: Bytes) -> impl Iterator<Item = Result<Framed, DecodeError>> {
    let mut failed = false;
    std::iter::from_fn(move || {
        if records.is_empty() || failed {
            return None;
        }
        let framed = decode(&mut records);
        failed = framed.is_err();
        Some(framed)
    })
}

fn decode(records: &mut Bytes) -> Result<Framed, DecodeError> {
    let whole = records.len();
    let kind = Reader(records).byte()?;
    let mut body = Reader(records).bytes()?;
    let len = whole - records.len();
    let record = decode_body(kind & !REWRITTEN, &mut Reader(&mut body))?;
    if !body.is_empty() {
        return Err(DecodeError::Malformed);
    }
    Ok(Framed { record, rewritten: kind & REWRITTEN != 0, len })
}

fn decode_body(kind: u8, reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    if kind == LIFECYCLE {
        return Ok(Record::Lifecycle(decode_lifecycle(reader)?));
    }
    let (region, peer) = reader.ids()?;
    Ok(match kind {
        HARD_STATE => Record::HardState { region, peer, state: reader.hard_state()? },
        ENTRIES => Record::Entries { region, peer, first_index: reader.counter()?, entries: reader.entries()? },
        TRUNCATED => Record::Truncated { region, peer, at: reader.position()? },
        CORRUPTION_MARK => match reader.int()? {
            flag @ (0 | 1) => Record::CorruptionMark { region, peer, is_corrupt: flag == 1 },
            _ => return Err(DecodeError::Malformed),
        },
        _ => return Err(DecodeError::Malformed),
    })
}

fn decode_lifecycle(reader: &mut Reader<'_>) -> Result<Lifecycle, DecodeError> {
    let event = reader.counter()?;
    let kind = LifecycleKind::from_code(reader.byte()?).ok_or(DecodeError::Malformed)?;
    let (region, peer) = reader.ids()?;
    let scope = Scope {
        conf_ver: reader.int()?,
        version: reader.int()?,
        applied: reader.counter()?,
        migration_number: reader.counter()?,
        start: reader.bytes()?,
        end: reader.bytes()?,
    };
    let count = reader.int()?;
    let mut effects = Vec::new();
    for _ in 0..count {
        let code = reader.byte()?;
        let (region, peer) = reader.ids()?;
        effects.push(match code {
            EFFECT_START => LogEffect::Start {
                region,
                peer,
                hard_state: reader.hard_state()?,
                truncated: reader.position()?,
                entries: reader.entries()?,
            },
            EFFECT_END => LogEffect::End { region, peer },
            _ => return Err(DecodeError::Malformed),
        });
    }
    Ok(Lifecycle { event, kind, region, peer, scope, effects, payload: reader.bytes()? })
}

/// Decodes values from the front of a buffer.
struct Reader<'a>(&'a mut Bytes);

impl Reader<'_> {
    fn byte(&mut self) -> Result<u8, DecodeError> {
        let byte = *self.0.first().ok_or(DecodeError::Truncated)?;
        bytes::Buf::advance(self.0, 1);
        Ok(byte)
    }

    fn int(&mut self) -> Result<u64, DecodeError> {
        let mut rest: &[u8] = self.0;
        let value = decode_varint(&mut rest)?;
        let taken = self.0.len() - rest.len();
        bytes::Buf::advance(self.0, taken);
        Ok(value)
    }

    /// Decodes a number that is incremented later, such as an index.
    fn counter(&mut self) -> Result<u64, DecodeError> {
        Some(self.int()?).filter(|counter| *counter <= COUNTER_MAX).ok_or(DecodeError::Malformed)
    }

    fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let len = usize::try_from(self.int()?).map_err(|_| DecodeError::Truncated)?;
        if len > self.0.len() {
            return Err(DecodeError::Truncated);
        }
        Ok(self.0.split_to(len))
    }

    fn ids(&mut self) -> Result<(RegionId, PeerId), DecodeError> {
        Ok((RegionId(self.int()?), PeerId(self.int()?)))
    }

    fn position(&mut self) -> Result<Position, DecodeError> {
        Ok(Position { index: self.counter()?, term: self.int()? })
    }

    fn hard_state(&mut self) -> Result<HardState, DecodeError> {
        Ok(HardState { term: self.int()?, vote: self.int()?, commit: self.int()? })
    }

    fn entries(&mut self) -> Result<Vec<LogEntry>, DecodeError> {
        let count = self.int()?;
        // An entry takes at least two bytes, which bounds the allocation for a corrupt count.
        let bound = usize::try_from(count).map_or(usize::MAX, |count| count.min(self.0.len() / 2));
        let mut entries = Vec::with_capacity(bound);
        for _ in 0..count {
            entries.push(LogEntry { term: self.int()?, data: self.bytes()? });
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(record: Record) {
        for rewritten in [false, true] {
            let mut out = Vec::new();
            encode(&record, rewritten).put(&mut out);
            for cut in 0..out.len() {
                let cut = Bytes::copy_from_slice(&out[..cut]);
                assert!(decode_all(cut).all(|framed| framed.is_err()));
            }
            let len = out.len();
            let decoded: Vec<_> = decode_all(Bytes::from(out)).collect();
            let record = record.clone();
            assert_eq!(decoded, [Ok(Framed { record, rewritten, len })]);
        }
    }

    fn entry(term: u64, data: &'static [u8]) -> LogEntry {
        LogEntry { term, data: Bytes::from_static(data) }
    }

    #[test]
    fn every_record_round_trips_and_no_prefix_decodes() {
        let (region, peer) = (RegionId(300), PeerId(u64::MAX));
        let hard_state = HardState { term: 5, vote: 2, commit: u64::MAX };
        let at = Position { index: 9, term: 5 };
        let entries = vec![entry(1, b""), entry(2, b"abc")];
        round_trip(Record::HardState { region, peer, state: hard_state });
        round_trip(Record::Truncated { region, peer, at });
        for is_corrupt in [true, false] {
            round_trip(Record::CorruptionMark { region, peer, is_corrupt });
        }
        for entries in [entries.clone(), Vec::new()] {
            round_trip(Record::Entries { region, peer, first_index: 7, entries });
        }
        for &kind in LifecycleKind::ALL {
            round_trip(Record::Lifecycle(Lifecycle {
                event: 1 << 40,
                kind,
                region,
                peer,
                scope: Scope {
                    conf_ver: 1,
                    version: 2,
                    start: Bytes::from_static(b"a"),
                    end: Bytes::new(),
                    applied: 3,
                    migration_number: 4,
                },
                effects: vec![
                    LogEffect::End { region, peer },
                    LogEffect::Start { region, peer, hard_state, truncated: at, entries: entries.clone() },
                ],
                payload: Bytes::from_static(b"payload"),
            }));
        }
    }

    #[test]
    fn encoding_matches_the_documented_format() {
        let mut out = Vec::new();
        let (region, peer) = (RegionId(2), PeerId(3));
        encode(&Record::Entries { region, peer, first_index: 128, entries: vec![entry(6, b"xy")] }, false)
            .put(&mut out);
        assert_eq!(out, [2, 9, 2, 3, 0x80, 1, 1, 6, 2, b'x', b'y'][..].to_vec());
        out.clear();
        let state = HardState { term: 6, vote: 3, commit: 1 };
        encode(&Record::HardState { region, peer, state }, true).put(&mut out);
        assert_eq!(out, [0x81, 5, 2, 3, 6, 3, 1]);
    }

    #[test]
    fn malformed_records_are_rejected() {
        let cases: &[&[u8]] = &[
            &[9, 2, 1, 1],                                                              // unknown kind
            &[4, 3, 1, 1, 2],                 // a flag that is neither 0 nor 1
            &[3, 5, 1, 1, 1, 1, 1],           // trailing bytes
            &[5, 8, 1, 99, 1, 1, 0, 0, 0, 0], // unknown lifecycle kind
            &[2, 13, 1, 1, 1, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 1], // count
        ];
        for case in cases {
            let mut decoded = decode_all(Bytes::copy_from_slice(case));
            assert!(decoded.next().expect("one item").is_err(), "{case:?}");
            assert!(decoded.next().is_none());
        }
    }
}
