//! Compares the restored keys of a piece with the checksums in the backup's metadata.

use std::fmt;

use prost::Message as _;
use proto::kvrpcpb::{self as kv, ApiVersion};
use proto::{coprocessor as cop, tipb};

use super::Run;
use crate::cluster::retry::{self, Attempt, Failure};
use crate::cluster::{Region, call_context};
use crate::manifest::Piece;
use crate::range::KeyRange;
use crate::{Error, Mode, Result, Summary};

/// The type of a coprocessor request for a checksum.
const CHECKSUM: i64 = 105;

pub(super) enum Comparison {
    Equal,
    Different(Error),
    /// The stores cannot compute the checksum of exactly the keys in the piece's files.
    Impossible,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Checksum {
    crc: u64,
    keys: u64,
    bytes: u64,
}

impl Checksum {
    fn add(&mut self, other: Checksum) {
        self.crc ^= other.crc;
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys, {} bytes and CRC {:016x}", self.keys, self.bytes, self.crc)
    }
}

impl Run<'_> {
    /// Compares the keys that are visible at `ts` in the range of `piece`, which must hold no others.
    pub(super) async fn compare(&self, piece: &Piece<'_>, ts: u64) -> Result<Comparison> {
        let is_raw = self.scope.mode == Mode::Raw;
        if !self.scope.range.covers(&piece.range) {
            return Ok(Comparison::Impossible);
        }
        let mut found = Checksum::default();
        for range in self.scope.readable_parts(&piece.range) {
            let visit = async |region: &Region, part: &KeyRange| match self.scope.user(part) {
                None => Ok(None),
                Some(keys) if is_raw => self.raw_checksum(region, keys).await.map(Some),
                Some(keys) => self.txn_checksum(region, keys, ts).await.map(Some),
            };
            let mut walk = self.cluster.walk("compute a checksum", self.scope.stored(&range));
            while let Some(part) = walk.next(&visit).await? {
                let Some(part) = part else { return Ok(Comparison::Impossible) };
                found.add(part);
            }
        }
        let Summary { checksum: crc, keys, bytes, .. } = Summary::of(&self.manifest.meta, piece.files.iter().copied());
        let expected = Checksum { crc, keys, bytes };
        Ok(if found == expected {
            Comparison::Equal
        } else if is_raw && self.scope.api != ApiVersion::V1 && found.keys < keys {
            // Keys may have expired since the backup.
            Comparison::Impossible
        } else {
            let (range, expected, found) = (piece.range.to_string(), expected.to_string(), found.to_string());
            Comparison::Different(Error::Checksum { range, expected, found })
        })
    }

    async fn raw_checksum(&self, region: &Region, keys: KeyRange) -> Attempt<Checksum> {
        let request = kv::RawChecksumRequest {
            context: Some(self.cluster.context(region, &keys.start)),
            algorithm: kv::ChecksumAlgorithm::Crc64Xor as i32,
            ranges: vec![kv::KeyRange { start_key: keys.start, end_key: keys.end }],
        };
        let response = self.cluster.leader_of(region).await?.raw_checksum(call_context(), &request).await?;
        retry::check(response.region_error)?;
        let sum = Checksum { crc: response.checksum, keys: response.total_kvs, bytes: response.total_bytes };
        if response.error.is_empty() { Ok(sum) } else { Err(Failure::Unknown(response.error)) }
    }

    async fn txn_checksum(&self, region: &Region, keys: KeyRange, start_ts: u64) -> Attempt<Checksum> {
        // Any rule makes the keyspace prefix count, as it does in the files.
        let plan = tipb::ChecksumRequest { rule: Some(Default::default()), ..Default::default() };
        let request = cop::Request {
            context: Some(self.cluster.context(region, &keys.start)),
            tp: CHECKSUM,
            data: plan.encode_to_vec().into(),
            start_ts,
            ranges: vec![cop::KeyRange { start: keys.start, end: keys.end }],
            ..Default::default()
        };
        let response = self.cluster.leader_of(region).await?.coprocessor(call_context(), &request).await?;
        retry::check(response.region_error)?;
        if let Some(lock) = response.locked {
            return Err(Failure::Transient(format!("a client has locked \"{}\"", lock.key.escape_ascii())));
        }
        if !response.other_error.is_empty() {
            return Err(Failure::Unknown(response.other_error));
        }
        let sum = tipb::ChecksumResponse::decode(response.data).map_err(|error| Failure::Unknown(error.to_string()))?;
        Ok(Checksum { crc: sum.checksum, keys: sum.total_kvs, bytes: sum.total_bytes })
    }
}
