//! Selects and rewrites the entries of a backup file, as a `DownloadRequest` asks.
//!
//! A stored key is an encoded user key and a timestamp, except for raw data of API V1. The prefixes and the range of a
//! `Keyspace` request refer to user keys; those of a `Legacy` request refer to the bytes of stored keys. The range is
//! given in terms of the new prefix.

use std::cmp::Ordering;

use base::codec::{encode_memcomparable, encode_u64_desc, memcomparable};
use bytes::Bytes;
use mvcc::Cf;
use mvcc::txn::{TimeStamp, WriteRecord, key};
use proto::import_sstpb::{DownloadRequest, DownloadRequestType, RewriteRule};
use shard::staging::StagingError;

use crate::import::stage::invalid;

/// The rewriting of one file. Keys have no `z` prefix.
pub(super) struct Rewriter {
    rule: RewriteRule,
    cf: Cf,
    has_user_keys: bool,
    span: Span,
    user_key: Vec<u8>,
    new_key: Vec<u8>,
    new_value: Bytes,
}

/// A stored key and its value.
pub(super) type Pair<'a> = (&'a [u8], &'a [u8]);

/// The stored keys of a file that may be in the requested range.
#[derive(Clone)]
pub(super) struct Span {
    /// The first key to read.
    pub(super) start: Bytes,
    /// The key before which reading ends, if any.
    end: Option<Bytes>,
}

impl Span {
    /// Returns whether `key` and all later ones are beyond the span.
    pub(super) fn is_past_end(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_some_and(|end| key >= end)
    }
}

impl Rewriter {
    /// `region_end` is the end key of the target region, or empty. BR sends it as an inclusive bound, although the key
    /// belongs to the next region.
    pub(super) fn new(request: &DownloadRequest, cf: Cf, region_end: &[u8]) -> Result<Rewriter, StagingError> {
        let kind = DownloadRequestType::try_from(request.request_type).map_err(|_| invalid("unknown request type"))?;
        let (rule, sst) = (request.rewrite_rule.clone().unwrap_or_default(), request.sst.clone().unwrap_or_default());
        let (range, has_user_keys) = (sst.range.unwrap_or_default(), kind == DownloadRequestType::Keyspace);
        // The versions of a user key sort after its encoded form, so such a bound always excludes them.
        let is_inclusive = !has_user_keys && !sst.end_key_exclusive && range.end != region_end;
        let old_bound = |bound: &[u8]| match bound.strip_prefix(&rule.new_key_prefix[..]) {
            Some(rest) if has_user_keys => Ok(memcomparable(&[&rule.old_key_prefix[..], rest].concat())),
            Some(rest) => Ok([&rule.old_key_prefix[..], rest].concat()),
            None => Err(bound.cmp(&rule.new_key_prefix[..])),
        };
        let start = if range.start.is_empty() { Err(Ordering::Less) } else { old_bound(&range.start) };
        let end = if range.end.is_empty() { Err(Ordering::Greater) } else { old_bound(&range.end) };
        let (start, end) = match (start, end) {
            (Err(Ordering::Greater), _) | (_, Err(Ordering::Less)) => (Vec::new(), Some(Vec::new())),
            (start, Ok(end)) if is_inclusive => (start.unwrap_or_default(), Some([&end[..], &[0]].concat())),
            // A file may hold several keyspaces, of which the request selects one up to its end.
            (start, Err(Ordering::Greater)) if !has_user_keys && sst.end_key_exclusive => {
                (start.unwrap_or_default(), prefix_end(&rule.old_key_prefix))
            }
            (start, end) => (start.unwrap_or_default(), end.ok()),
        };
        let (user_key, new_key, new_value) = Default::default();
        let span = Span { start: start.into(), end: end.map(Bytes::from) };
        Ok(Rewriter { rule, cf, has_user_keys, span, user_key, new_key, new_value })
    }

    pub(super) fn span(&self) -> &Span {
        &self.span
    }

    /// Rewrites an entry in the range. Returns `None` if the rule ignores its timestamp.
    pub(super) fn rewrite<'a>(&'a mut self, key: &[u8], value: &'a [u8]) -> Result<Option<Pair<'a>>, StagingError> {
        let RewriteRule { new_timestamp, ignore_after_timestamp: after, ignore_before_timestamp: before, .. } =
            self.rule;
        self.new_key.clear();
        if self.has_user_keys || [new_timestamp, after, before] != [0; 3] {
            let (encoded, TimeStamp(ts)) = key::split(key).map_err(|_| not_versioned())?;
            if ts < before || (after != 0 && ts > after) {
                return Ok(None);
            }
            self.replace_prefix(encoded)?;
            encode_u64_desc(if new_timestamp == 0 { ts } else { new_timestamp }, &mut self.new_key);
        } else {
            self.replace_prefix(key)?;
        }
        let is_changed = self.cf == Cf::Write && self.rewrite_record(value)?;
        Ok(Some((&self.new_key[..], if is_changed { &self.new_value[..] } else { value })))
    }

    fn replace_prefix(&mut self, key: &[u8]) -> Result<(), StagingError> {
        let (old, new) = (&self.rule.old_key_prefix[..], &self.rule.new_key_prefix[..]);
        let replace = |key: &[u8], out: &mut Vec<u8>| {
            let rest =
                key.strip_prefix(old).ok_or_else(|| invalid("a key lacks the old prefix of the rewrite rule"))?;
            out.extend_from_slice(new);
            out.extend_from_slice(rest);
            Ok(())
        };
        if !self.has_user_keys {
            return replace(key, &mut self.new_key);
        }
        self.user_key.clear();
        replace(&key::decode(key).map_err(|_| not_versioned())?, &mut self.user_key)?;
        encode_memcomparable(&self.user_key, &mut self.new_key);
        Ok(())
    }

    /// Checks an entry of the write CF. Returns whether its value has changed to `new_value`.
    fn rewrite_record(&mut self, value: &[u8]) -> Result<bool, StagingError> {
        let is_versioned = |key| key::split(key).is_ok_and(|(encoded, _)| key::decode(encoded).is_ok());
        if !self.has_user_keys && !is_versioned(&self.new_key) {
            return Err(not_versioned());
        }
        let record =
            WriteRecord::decode(&Bytes::copy_from_slice(value)).ok().filter(|record| !record.has_inline_value());
        let mut record = record.ok_or_else(|| invalid("an entry of the SST is not a write record"))?;
        // A fence names a newer version in the source cluster. Without that version, it would hide this one.
        let fence = record.gc_fence.as_mut().filter(|fence| !fence.is_zero());
        let had_fence = fence.map(|fence| *fence = TimeStamp(0)).is_some();
        if self.rule.new_timestamp != 0 {
            record.start_ts = TimeStamp(self.rule.new_timestamp);
        } else if !had_fence {
            return Ok(false);
        }
        self.new_value = record.encode();
        Ok(true)
    }
}

/// Returns the lowest key above all keys with `prefix`, if there is one.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xFF)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

pub(super) fn not_versioned() -> StagingError {
    invalid("a key of the SST is not an encoded key with a timestamp")
}

#[cfg(test)]
mod tests {
    use base::Prng;
    use mvcc::txn::WriteKind;
    use proto::import_sstpb::{Range, SstMeta};

    use super::*;

    type Entries = Vec<(Bytes, Bytes)>;
    type Word = Vec<u8>;

    fn request(kind: DownloadRequestType, rule: RewriteRule, start: &[u8], end: &[u8]) -> DownloadRequest {
        let range = Range { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) };
        let sst = Some(SstMeta { range: Some(range), ..Default::default() });
        DownloadRequest { sst, rewrite_rule: Some(rule), request_type: kind as i32, ..Default::default() }
    }

    fn prefixes(old: &[u8], new: &[u8]) -> RewriteRule {
        RewriteRule { old_key_prefix: old.to_vec().into(), new_key_prefix: new.to_vec().into(), ..Default::default() }
    }

    fn run(request: &DownloadRequest, cf: Cf, region_end: &[u8], file: &Entries) -> Result<Entries, StagingError> {
        let (mut rewriter, mut entries) = (Rewriter::new(request, cf, region_end)?, Vec::new());
        for (key, value) in file {
            if key[..] >= rewriter.span.start[..] && !rewriter.span.is_past_end(key) {
                let pair = rewriter.rewrite(key, value)?;
                entries.extend(pair.map(|(key, value)| (key.to_vec().into(), value.to_vec().into())));
            }
        }
        Ok(entries)
    }

    fn version(user_key: &[u8], commit_ts: u64, start_ts: u64) -> (Bytes, Bytes) {
        let record = WriteRecord::new(WriteKind::Put, TimeStamp(start_ts), Some("v".into()));
        (key::versioned(&key::encode(user_key), TimeStamp(commit_ts)), record.encode())
    }

    /// Few distinct bytes, so that keys, prefixes and bounds often meet.
    fn word(rng: &mut Prng, len_max: u64) -> Word {
        (0..rng.below(len_max + 1)).map(|_| [0, b'a', 0xFF][rng.below(3) as usize]).collect()
    }

    /// Returns two prefixes, sorted suffixes and two bounds.
    fn scenario(rng: &mut Prng) -> ([Word; 2], Vec<Word>, [Word; 2]) {
        let (old, new) = (word(rng, 10), word(rng, 10));
        let suffixes: std::collections::BTreeSet<_> = (0..30).map(|_| word(rng, 3)).collect();
        let mut bound = || if rng.one_in(3) { word(rng, 2) } else { [new.clone(), word(rng, 3)].concat() };
        let bounds = [bound(), bound()];
        ([old, new], suffixes.into_iter().collect(), bounds)
    }

    #[test]
    fn user_keys_are_rewritten_as_in_a_model() {
        for seed in 0..1000 {
            let rng = &mut Prng::new(seed);
            let ([old, new], suffixes, [start, end]) = scenario(rng);
            let [new_ts, after, before] = [0; 3].map(|_| rng.below(2) * (10 + rng.below(10)));
            let rule = RewriteRule {
                new_timestamp: new_ts,
                ignore_after_timestamp: after,
                ignore_before_timestamp: before,
                ..prefixes(&old, &new)
            };
            let (mut file, mut expected) = (Vec::new(), Vec::new());
            for suffix in suffixes {
                let (ts, key) = (10 + rng.below(10), [&new[..], &suffix].concat());
                file.push(version(&[&old[..], &suffix].concat(), ts, 5));
                if key >= start && (end.is_empty() || key < end) && ts >= before && (after == 0 || ts <= after) {
                    expected.push(if new_ts == 0 { version(&key, ts, 5) } else { version(&key, new_ts, new_ts) });
                }
            }
            let request = request(DownloadRequestType::Keyspace, rule, &start, &end);
            assert_eq!(run(&request, Cf::Write, b"", &file), Ok(expected), "seed {seed}");
        }
    }

    #[test]
    fn stored_keys_are_rewritten_as_in_a_model() {
        for seed in 0..1000 {
            let rng = &mut Prng::new(seed);
            let ([old, new], suffixes, [start, end]) = scenario(rng);
            let (is_exclusive, ends_region) = (rng.one_in(3), rng.one_in(3));
            let with = |prefix: &[u8]| -> Entries {
                suffixes.iter().map(|suffix| ([prefix, suffix].concat().into(), suffix.clone().into())).collect()
            };
            let is_before_end =
                |key: &Bytes| end.is_empty() || *key < end || (*key == end && !is_exclusive && !ends_region);
            let expected = with(&new).into_iter().filter(|(key, _)| *key >= start && is_before_end(key)).collect();
            let mut request = request(DownloadRequestType::Legacy, prefixes(&old, &new), &start, &end);
            request.sst.as_mut().expect("a meta").end_key_exclusive = is_exclusive;
            let region_end = if ends_region { &end[..] } else { &[] };
            assert_eq!(run(&request, Cf::Default, region_end, &with(&old)), Ok(expected), "seed {seed}");
        }
    }

    #[test]
    fn a_fence_of_the_source_cluster_is_cleared() {
        let fenced = |fence| {
            let record = WriteRecord::new(WriteKind::Put, TimeStamp(5), None);
            let record = WriteRecord { has_overlapped_rollback: true, gc_fence: Some(TimeStamp(fence)), ..record };
            vec![(version(b"k", 10, 5).0, record.encode())]
        };
        let request = request(DownloadRequestType::Legacy, RewriteRule::default(), b"", b"");
        assert_eq!(run(&request, Cf::Write, b"", &fenced(20)), Ok(fenced(0)));
    }

    #[test]
    fn malformed_entries_are_refused() {
        use DownloadRequestType::{Keyspace, Legacy};
        let (key, record) = version(b"a1", 10, 5);
        let retimed = RewriteRule { new_timestamp: 7, ..Default::default() };
        let cases = [
            (Keyspace, prefixes(b"b", b"c"), Cf::Write, (key.clone(), record.clone()), "lacks the old prefix"),
            (Legacy, prefixes(b"b", b"c"), Cf::Default, (key.clone(), record.clone()), "lacks the old prefix"),
            (Keyspace, prefixes(b"", b""), Cf::Default, (key.slice(1..), record.clone()), "not an encoded key"),
            (Legacy, prefixes(b"a", b"cc"), Cf::Write, (key.clone(), record.clone()), "not an encoded key"),
            (
                Legacy,
                prefixes(b"", b""),
                Cf::Write,
                (key.clone(), WriteRecord::new(WriteKind::Put, TimeStamp(1), Some(vec![0; 256].into())).encode()),
                "not a write record",
            ),
            (Legacy, retimed, Cf::Default, ("short".into(), record), "not an encoded key"),
            (Legacy, prefixes(b"", b""), Cf::Write, (key, "?".into()), "not a write record"),
        ];
        for (kind, rule, cf, entry, text) in cases {
            let error = run(&request(kind, rule, b"", b""), cf, b"", &vec![entry]).expect_err(text);
            assert!(error.to_string().contains(text), "{text}: {error}");
        }
    }
}
