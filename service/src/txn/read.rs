//! Reads of transactions, and of what is stored of them.

use base::RegionId;
use bytes::Bytes;
use mvcc::ReadError;
use mvcc::txn::command::{StartTsSearch, mvcc_by_key};
use mvcc::txn::{self, Isolation, LockScan, ReadOptions, Scan, ScanRequest, TimeStamp, TxnError, Whose, key};
use proto::kvrpcpb as kv;

use super::response::pair;
use super::{encode_all, gc_horizon, ranges_of, reader};
use crate::request::Request;
use crate::response::{Outcome, check_answer};
use crate::scan::TxnWalk;
use engine::RegionView;
use shard::{KeyKind, RegionRead, Row};

/// What is found of a key, or why it cannot be read.
type Found = Result<txn::Found, TxnError>;

impl Request {
    pub(super) async fn kv_get(&mut self, message: kv::GetRequest) -> Outcome<kv::GetResponse> {
        let context = message.context.unwrap_or_default();
        let key = message.key;
        self.check_txn(&context, [&key])?;
        let options = self.get_options(&context, message.version, message.need_commit_ts);
        let read = self.view_at(&context, &options, || ranges_of([&key])).await?;
        self.service.memory.check(&key, &options)?;
        let encoded = key::encode(&key);
        self.check_inside(&read, [&encoded])?;
        let found = match self.find_committed(&read, &encoded, &options, 0) {
            Some(found) => found,
            None => {
                let work = move |view: &RegionView| {
                    let reader = reader(view);
                    Ok((one(txn::find(&reader, &key, &options))?, reader.stats().stepped))
                };
                let (found, stepped) = self.look_one(&read, |(found, _)| value_bytes(found), work).await?;
                self.ledger.stepped += stepped;
                self.note_stepped(&context, stepped, 1);
                let found = found?;
                self.keep_committed(&read, &encoded, &found);
                found
            }
        };
        gc_horizon::check_read(&read, TimeStamp(message.version), gc_horizon::ranges_of(&[encoded]))?;
        let commit_ts = if message.need_commit_ts { found.commit_ts.0 } else { 0 };
        Ok(match found.value {
            Some(value) => {
                self.note_found(&context, 1, value.len() as u64);
                kv::GetResponse { value, commit_ts, ..Default::default() }
            }
            None => kv::GetResponse { not_found: true, ..Default::default() },
        })
    }

    pub(super) async fn kv_batch_get(&mut self, message: kv::BatchGetRequest) -> Outcome<kv::BatchGetResponse> {
        let context = message.context.unwrap_or_default();
        let keys = message.keys;
        self.check_txn(&context, &keys)?;
        let options = self.get_options(&context, message.version, message.need_commit_ts);
        let read = self.view_at(&context, &options, || ranges_of(&keys)).await?;
        let open: Vec<Result<(), TxnError>> = keys.iter().map(|key| self.service.memory.check(key, &options)).collect();
        let encoded = encode_all(&keys);
        self.check_inside(&read, &encoded)?;
        let mut bytes = 0;
        let mut known: Vec<Option<Found>> = Vec::with_capacity(keys.len());
        for (encoded, open) in encoded.iter().zip(open) {
            known.push(match open {
                Ok(()) => self.find_committed(&read, encoded, &options, bytes).map(|found| {
                    bytes += found.value.as_ref().map_or(0, Bytes::len);
                    Ok(found)
                }),
                Err(error) => Some(Err(error)),
            });
        }
        let names = keys.clone();
        let work = move |view: &RegionView| {
            let reader = reader(view);
            let mut bytes = 0;
            let mut out: Vec<Found> = Vec::with_capacity(keys.len());
            for (key, known) in keys.iter().zip(&known) {
                let found = match known {
                    Some(known) => known.clone(),
                    None => one(txn::find(&reader, key, &options))?,
                };
                bytes += key.len() + value_bytes(&found);
                check_answer(bytes)?;
                out.push(found);
            }
            Ok((out, reader.stats().stepped))
        };
        let bytes = |(found, _): &(Vec<Found>, u64)| found.iter().map(value_bytes).sum::<usize>();
        let (found, stepped) = self.look(&read, names.len(), bytes, work).await?;
        self.ledger.stepped += stepped;
        self.note_stepped(&context, stepped, found.len() as u64);
        gc_horizon::check_read(&read, TimeStamp(message.version), gc_horizon::ranges_of(&encoded))?;
        let mut pairs = Vec::with_capacity(found.len());
        for ((key, encoded), found) in names.into_iter().zip(encoded).zip(found) {
            if let Ok(found) = &found {
                self.keep_committed(&read, &encoded, found);
            }
            match found {
                Ok(txn::Found { value: None, .. }) => {}
                Ok(txn::Found { value: Some(value), commit_ts, .. }) => {
                    let commit_ts = if message.need_commit_ts { commit_ts.0 } else { 0 };
                    self.note_found(&context, 1, (key.len() + value.len()) as u64);
                    pairs.push(kv::KvPair { key, value, commit_ts, ..Default::default() });
                }
                Err(error @ TxnError::KeyIsLocked(_)) => pairs.push(pair(error.key_error())),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(kv::BatchGetResponse { pairs, ..Default::default() })
    }

    pub(super) async fn kv_scan(&mut self, message: kv::ScanRequest) -> Outcome<kv::ScanResponse> {
        let context = message.context.unwrap_or_default();
        let (start, end) = match message.reverse {
            true => (message.end_key, message.start_key),
            false => (message.start_key, message.end_key),
        };
        self.check_txn_range(&context, &start, &end)?;
        let options = self.options(&context, message.version);
        let range = || vec![kv::KeyRange { start_key: start.clone(), end_key: end.clone() }];
        let read = self.view_at(&context, &options, range).await?;
        let request = ScanRequest {
            start,
            end,
            reverse: message.reverse,
            key_only: message.key_only,
            limit: message.limit as usize,
            sample_step: message.sample_step as usize,
        };
        let scan = Scan::new(request, options.clone(), &read.region.start_key, &read.region.end_key);
        let (lower, upper) = scan.bounds();
        self.service.memory.check_range(lower, upper, &options)?;
        let range = (lower.to_vec(), upper.to_vec());
        let walked = self.walk(&read, TxnWalk { scan, error: None }, 0).await?;
        gc_horizon::check_read(&read, options.ts, [range])?;
        if let Some(error) = walked.error {
            return Err(error.into());
        }
        let txn::Stats { bytes, stepped, .. } = walked.scan.stats();
        let pairs = walked.scan.into_pairs();
        self.note_stepped(&context, stepped, pairs.len() as u64);
        self.note_found(&context, pairs.len() as u64, bytes);
        Ok(kv::ScanResponse { pairs, ..Default::default() })
    }

    pub(super) async fn kv_scan_lock(&mut self, message: kv::ScanLockRequest) -> Outcome<kv::ScanLockResponse> {
        let context = message.context.unwrap_or_default();
        let max = TimeStamp(message.max_version);
        // No check of the API version: garbage collection looks at all locks.
        let context = kv::Context { replica_read: false, stale_read: false, ..context };
        let read = self.view_at(&context, &ReadOptions::of(&context, max.0), Vec::new).await?;
        let (start, end) = (&read.region.start_key, &read.region.end_key);
        let limit = message.limit as usize;
        let mut scan = LockScan::new(Whose::UpTo(max), &message.start_key, &message.end_key, start, end, limit);
        let (lower, upper) = scan.bounds();
        self.service.memory.check_scan_lock(lower, upper, max)?;
        self.shard(&context)?.look_beside(RegionId(read.region.id), |locks| scan.look_beside(locks))?;
        let locks = self.walk(&read, scan, 0).await?.into_locks();
        let locks = txn::lock_infos(&locks);
        Ok(kv::ScanLockResponse { locks, ..Default::default() })
    }

    pub(super) async fn mvcc_get_by_key(
        &mut self,
        message: kv::MvccGetByKeyRequest,
    ) -> Outcome<kv::MvccGetByKeyResponse> {
        let context = message.context.unwrap_or_default();
        self.check_txn_api(&context)?;
        let encoded = encode_all([&message.key]);
        // A pipelined lock is granted before it is applied; its latch is held until then.
        let _latched = self.latch(&context, encoded.iter().map(|key| &key[..])).await?;
        let read = self.view_of_leader(&context).await?.1;
        self.check_inside(&read, &encoded)?;
        let info = self.info(&read, message.key).await?;
        Ok(kv::MvccGetByKeyResponse { info: Some(info), ..Default::default() })
    }

    pub(super) async fn mvcc_get_by_start_ts(
        &mut self,
        message: kv::MvccGetByStartTsRequest,
    ) -> Outcome<kv::MvccGetByStartTsResponse> {
        let context = message.context.unwrap_or_default();
        self.check_txn_api(&context)?;
        let read = self.view_of_leader(&context).await?.1;
        let (start, end) = (&read.region.start_key, &read.region.end_key);
        let mut search = StartTsSearch::new(TimeStamp(message.start_ts), start, end);
        self.shard(&context)?.look_beside(RegionId(read.region.id), |locks| search.look_beside(locks))?;
        let Some(key) = self.walk(&read, search, 0).await?.into_key() else {
            return Ok(kv::MvccGetByStartTsResponse::default());
        };
        let info = Some(self.info(&read, key.clone()).await?);
        Ok(kv::MvccGetByStartTsResponse { key, info, ..Default::default() })
    }

    fn get_options(&self, context: &kv::Context, ts: u64, need_commit_ts: bool) -> ReadOptions {
        let options = self.options(context, ts);
        if need_commit_ts { options.needing_commit_ts() } else { options }
    }

    /// The value of an encoded key for a read that the locks in memory let pass, if it was read lately and there is room for it
    /// beside `before` bytes of the same answer.
    fn find_committed(
        &self,
        read: &RegionRead,
        encoded: &Bytes,
        options: &ReadOptions,
        before: usize,
    ) -> Option<txn::Found> {
        if options.isolation == Isolation::ReadCommittedCheckTs {
            return None;
        }
        let shard = self.service.host.local(RegionId(read.region.id)).ok()?;
        let row = shard.find_row(read, KeyKind::Txn, encoded)?;
        let is_usable = row.time <= options.ts.0 && self.has_room_for_row(before, &row);
        is_usable.then_some(txn::Found { value: Some(row.value), commit_ts: TimeStamp(row.time), lasts_from: None })
    }

    fn keep_committed(&self, read: &RegionRead, encoded: &Bytes, found: &txn::Found) {
        if let txn::Found { value: Some(value), lasts_from: Some(since), .. } = found
            && let Ok(shard) = self.service.host.local(RegionId(read.region.id))
        {
            shard.keep_row(read, KeyKind::Txn, encoded, &Row { value: value.clone(), time: since.0 });
        }
    }

    async fn info(&mut self, read: &RegionRead, key: Bytes) -> Outcome<kv::MvccInfo> {
        let shard = self.service.host.local(RegionId(read.region.id))?;
        let locks = shard.look_beside(RegionId(read.region.id), |locks| locks.of([&txn::key::encode(&key)]));
        let work = move |view: &RegionView| mvcc_by_key(&reader(view).beside(&locks), &key);
        self.look(read, usize::MAX, info_bytes, work).await
    }
}

/// The view's errors apart from all others: it is they that are tried again.
fn one(found: Found) -> Result<Found, ReadError> {
    match found {
        Err(TxnError::Read(error)) => Err(error),
        found => Ok(found),
    }
}

fn info_bytes(info: &kv::MvccInfo) -> usize {
    prost::Message::encoded_len(info)
}

fn value_bytes(found: &Found) -> usize {
    found.as_ref().map_or(0, |found| found.value.as_ref().map_or(0, Bytes::len))
}
