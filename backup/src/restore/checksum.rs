//! Compares the restored keys of a piece with the backup.
//!
//! The checksums in the metadata usually suffice. Raw keys that may have expired, have another prefix or are only a part
//! of their file are compared one by one, by their region's leader.

use client::{Attempt, Failure, Region};
use prost::Message as _;
use proto::basalt::RestoreClient;
use proto::import_sstpb::DownloadRequest;
use proto::kvrpcpb::{self as kv, ApiVersion};
use proto::rpc::Code;
use proto::{coprocessor as cop, tipb};

use super::Run;
use super::download::new_uuid;
use super::placement::{Part, PlacedPiece};
use crate::cluster::call_context;
use crate::{Error, Mode, Result, Summary};
use base::KeyRange;

/// The type of a coprocessor request for a checksum.
const CHECKSUM: i64 = 105;

pub(super) enum Comparison {
    Equal,
    Different(Error),
    /// The stores cannot compare exactly the restored keys.
    Impossible,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, derive_more::Display)]
#[display("{keys} keys, {bytes} bytes and CRC {crc:016x}")]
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

impl Run<'_> {
    /// Compares the keys that are visible at `ts` in the range of `piece`, which must hold no others.
    pub(super) async fn compare(&self, piece: &PlacedPiece<'_>, ts: u64) -> Result<Comparison> {
        if let Some(cf) = piece.further_cf {
            return Box::pin(self.compare_pairs(cf, piece)).await;
        }
        let is_raw = self.scope.mode == Mode::Raw;
        let Summary { checksum: crc, keys, bytes, .. } = Summary::of(&self.manifest.meta, piece.files.iter().copied());
        let expected = Checksum { crc, keys, bytes };
        let may_have_expired = |found: Checksum| is_raw && self.scope.api != ApiVersion::V1 && found.keys < keys;
        match self.checksum(piece, ts).await? {
            Some(found) if found == expected => Ok(Comparison::Equal),
            Some(found) if !may_have_expired(found) => {
                let range = piece.parts.iter().map(|part| part.target.to_string()).collect::<Vec<_>>().join(" and ");
                let (expected, found) = (expected.to_string(), found.to_string());
                Ok(Comparison::Different(Error::Checksum { range, expected, found }))
            }
            _ if is_raw => self.compare_raw_keys(piece, ts).await,
            _ => Ok(Comparison::Impossible),
        }
    }

    /// Returns the checksum that a backup of the restored piece would have, if the stores can compute it.
    async fn checksum(&self, piece: &PlacedPiece<'_>, ts: u64) -> Result<Option<Checksum>> {
        let is_raw = self.scope.mode == Mode::Raw;
        if !piece.is_whole || (is_raw && piece.parts.iter().any(|part| part.old_prefix != part.new_prefix)) {
            return Ok(None);
        }
        let mut found = Checksum::default();
        for part in &piece.parts {
            let visit = async |region: &Region, stored: &KeyRange| match self.scope.user(stored) {
                None => Ok(None),
                Some(keys) if is_raw => self.raw_checksum(region, keys).await.map(Some),
                Some(keys) => self.txn_checksum(region, part, keys, ts).await,
            };
            for range in self.scope.readable_parts(&part.target) {
                let mut walk = self.cluster.walk("compute a checksum", self.scope.stored(&range));
                while let Some(sum) = walk.next(&visit).await? {
                    let Some(sum) = sum else { return Ok(None) };
                    found.add(sum);
                }
            }
        }
        Ok(Some(found))
    }

    /// Checks that each key of a raw piece, which has one file, is stored or has expired.
    async fn compare_raw_keys(&self, piece: &PlacedPiece<'_>, ts: u64) -> Result<Comparison> {
        base::rare::reached("a restore compares raw keys one by one");
        let uuid = new_uuid()?;
        for part in &piece.parts {
            let visit = async |region: &Region, keys: &KeyRange| {
                let request = self.download_request(piece.files[0], part, &self.sst_meta(&uuid, region, keys), ts);
                self.check_raw(region, request).await.map_err(|failure| failure.at(region.leader.store_id))
            };
            let mut walk = self.cluster.walk("compare the restored keys", self.scope.stored(&part.target));
            while let Some(comparison) = walk.next(&visit).await? {
                if !matches!(comparison, Comparison::Equal) {
                    return Ok(comparison);
                }
            }
        }
        Ok(Comparison::Equal)
    }

    async fn check_raw(&self, region: &Region, mut request: DownloadRequest) -> Attempt<Comparison> {
        request.context = Some(self.cluster.context(region, b""));
        let client = RestoreClient::new(self.cluster.channel(region.leader.store_id).await?);
        let response = match client.check_raw(self.download_context(&request), &request).await {
            // TiKV lacks the method.
            Err(status) if status.code == Code::Unimplemented => return Ok(Comparison::Impossible),
            response => response?,
        };
        let kv::RawScanResponse { region_error, mut kvs } = response;
        client::check(region_error)?;
        Ok(kvs.pop().map_or(Comparison::Equal, |pair| Comparison::Different(Error::KeyDiffers(pair.key))))
    }

    async fn raw_checksum(&self, region: &Region, keys: KeyRange) -> Attempt<Checksum> {
        let request = kv::RawChecksumRequest {
            context: Some(self.cluster.context(region, &keys.start)),
            algorithm: kv::ChecksumAlgorithm::Crc64Xor as i32,
            ranges: vec![kv::KeyRange { start_key: keys.start, end_key: keys.end }],
        };
        let response = self.cluster.leader_of(region).await?.raw_checksum(call_context(), &request).await?;
        client::check(response.region_error)?;
        let sum = Checksum { crc: response.checksum, keys: response.total_kvs, bytes: response.total_bytes };
        if response.error.is_empty() { Ok(sum) } else { Err(Failure::Unknown(response.error)) }
    }

    /// Returns `None` if raw keys among the records stop the coprocessor.
    async fn txn_checksum(
        &self,
        region: &Region,
        part: &Part,
        keys: KeyRange,
        start_ts: u64,
    ) -> Attempt<Option<Checksum>> {
        let stored = keys.encode();
        // Any rule makes the keyspace prefix count, as it does in the files.
        let rule =
            tipb::ChecksumRewriteRule { old_prefix: part.old_prefix.clone(), new_prefix: part.new_prefix.clone() };
        let plan = tipb::ChecksumRequest { rule: Some(rule), ..Default::default() };
        let request = cop::Request {
            context: Some(self.cluster.context(region, &keys.start)),
            tp: CHECKSUM,
            data: plan.encode_to_vec().into(),
            start_ts,
            ranges: vec![cop::KeyRange { start: keys.start, end: keys.end }],
            ..Default::default()
        };
        let response = self.cluster.leader_of(region).await?.coprocessor(call_context(), &request).await?;
        client::check(response.region_error)?;
        if let Some(lock) = response.locked {
            return Err(Failure::Transient(format!("a client has locked \"{}\"", lock.key.escape_ascii())));
        }
        if !response.other_error.is_empty() {
            let is_mixed = self.scope.api == ApiVersion::V1
                && Box::pin(self.cluster.has_further_entries(region, &stored, Mode::Raw)).await?;
            return if is_mixed { Ok(None) } else { Err(Failure::Unknown(response.other_error)) };
        }
        let sum = tipb::ChecksumResponse::decode(response.data).map_err(|error| Failure::Unknown(error.to_string()))?;
        Ok(Some(Checksum { crc: sum.checksum, keys: sum.total_kvs, bytes: sum.total_bytes }))
    }
}
