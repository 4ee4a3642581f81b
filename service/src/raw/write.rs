//! Raw writes: puts, deletes and compare-and-swap. None of them is safe to retry once it may have been applied.

use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use executor::Class;
use mvcc::Modify;
use mvcc::raw::{RawMode, RawReader};
use proto::kvrpcpb::{self as kv, Context};

use super::read::value_bytes;
use crate::request::Request;
use crate::response::{Outcome, Refusal};
use shard::{PlantedFault, RegionError, Retry};

/// Longest key that is written, as the client sends it (`storage.max-key-size` of TiKV). A longer one is absent to reads.
const KEY_BYTES_MAX: usize = 8 << 10;

/// How long a write without a deadline waits for the log to decide it after its leader is lost.
const UNDECIDED_MAX: Duration = Duration::from_secs(60);

impl Request {
    /// The checks of [`reader`](Self::reader), and the length of the keys.
    pub(crate) fn writer<'a>(
        &self,
        context: &Context,
        cf: &str,
        keys: impl IntoIterator<Item = &'a Bytes> + Clone,
    ) -> Outcome<RawReader> {
        let reader = self.reader(context, cf, keys.clone())?;
        check_lengths(keys)?;
        Ok(reader)
    }

    /// Seconds from now on as the time of expiry.
    pub(crate) fn expires(&self, reader: RawReader, ttl: u64) -> Outcome<u64> {
        match ttl {
            0 => Ok(0),
            _ if !reader.mode.has_ttl() => {
                Err(Refusal::Request("ttl is not enabled, but get put request with ttl".into()))
            }
            ttl => Ok(reader.now.saturating_add(ttl)),
        }
    }

    pub(crate) async fn timestamp(&self, context: &Context, reader: RawReader) -> Outcome<u64> {
        match reader.mode {
            RawMode::V2 => Ok(self.service.clock.next(&self.service.host, RegionId(context.region_id)).await?),
            _ => Ok(0),
        }
    }

    pub(crate) async fn write(&mut self, context: &Context, changes: Vec<Modify>) -> Outcome<()> {
        self.write_in(None, context, changes).await
    }

    /// Writes if the region is led as it was in `term`.
    async fn write_in(&mut self, term: Option<u64>, context: &Context, changes: Vec<Modify>) -> Outcome<()> {
        let shard = self.shard(context)?;
        let is_retried = shard.config.is_planted(PlantedFault::UndecidedWriteRetried);
        let retry = if is_retried { Retry::Safe } else { self.no_retry(context, shard.config.tick) };
        // A leader change between the entries of one write would leave it half applied.
        let is_atomic = shard.fits_one_entry(&changes);
        match shard.write_in(term, context, changes, is_atomic, self.deadline, retry).await {
            Ok(done) => self.ledger.wrote(&done),
            Err(RegionError::Undetermined) if is_retried => return Err(RegionError::StaleCommand.into()),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// How long a write that must not be retried waits for a lost leader. Its client retries when the deadline passes, so the
    /// response leaves before that, by a tenth of the time and at least two ticks.
    pub(crate) fn no_retry(&self, context: &Context, tick: Duration) -> Retry {
        let arrived = self.ledger.arrived;
        let allowed = self.deadline_of(context).map_or(UNDECIDED_MAX, |deadline| deadline.since(arrived));
        Retry::Unsafe { until: arrived + allowed.saturating_sub((allowed / 10).max(tick * 2)) }
    }

    pub(super) async fn put(&mut self, message: kv::RawPutRequest) -> Outcome<kv::RawPutResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.writer(&context, &message.cf, [&message.key])?;
        let expires = self.expires(reader, message.ttl)?;
        let keys = vec![message.key.clone()];
        let change = move |ts| vec![put_change(reader, &message.key, &message.value, expires, ts)];
        self.write_changes(context, reader, keys, message.for_cas, change).await?;
        Ok(kv::RawPutResponse::default())
    }

    pub(super) async fn batch_put(&mut self, message: kv::RawBatchPutRequest) -> Outcome<kv::RawBatchPutResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.writer(&context, &message.cf, message.pairs.iter().map(|pair| &pair.key))?;
        let ttl = |i: usize| match message.ttls.as_slice() {
            [] => Ok(0),
            [one] => Ok(*one),
            many if many.len() == message.pairs.len() => Ok(many[i]),
            _ => Err(Refusal::Request("The length of ttls does not equal to the length of pairs".into())),
        };
        let mut expires = Vec::with_capacity(message.pairs.len());
        for i in 0..message.pairs.len() {
            expires.push(self.expires(reader, ttl(i)?)?);
        }
        let keys = message.pairs.iter().map(|pair| pair.key.clone()).collect();
        let pairs = message.pairs;
        let changes = move |ts| {
            let put = |(pair, expires): (&kv::KvPair, &u64)| put_change(reader, &pair.key, &pair.value, *expires, ts);
            pairs.iter().zip(&expires).map(put).collect()
        };
        self.write_changes(context, reader, keys, message.for_cas, changes).await?;
        Ok(kv::RawBatchPutResponse::default())
    }

    pub(super) async fn delete(&mut self, message: kv::RawDeleteRequest) -> Outcome<kv::RawDeleteResponse> {
        let context = frees(message.context);
        let reader = self.writer(&context, &message.cf, [&message.key])?;
        let key = message.key.clone();
        let change = move |ts| vec![delete_change(reader, &key, ts)];
        self.write_changes(context, reader, vec![message.key], message.for_cas, change).await?;
        Ok(kv::RawDeleteResponse::default())
    }

    pub(super) async fn batch_delete(
        &mut self,
        message: kv::RawBatchDeleteRequest,
    ) -> Outcome<kv::RawBatchDeleteResponse> {
        let context = frees(message.context);
        let reader = self.writer(&context, &message.cf, &message.keys)?;
        let keys = message.keys.clone();
        let changes = move |ts| keys.iter().map(|key| delete_change(reader, key, ts)).collect();
        self.write_changes(context, reader, message.keys, message.for_cas, changes).await?;
        Ok(kv::RawBatchDeleteResponse::default())
    }

    /// Writes what `changes` makes of a timestamp; under the keys' latches if it must not cross a compare-and-swap.
    ///
    /// The timestamp is taken under the latch: one from before it would hide this write behind the swap that it waited
    /// for.
    async fn write_changes(
        &mut self,
        context: Context,
        reader: RawReader,
        keys: Vec<Bytes>,
        latched: bool,
        changes: impl FnOnce(u64) -> Vec<Modify> + 'static,
    ) -> Outcome<()> {
        if keys.is_empty() {
            // Nothing to replicate; the region is checked all the same.
            self.view_of_leader(&context).await?;
            return Ok(());
        }
        if !latched {
            let ts = self.timestamp(&context, reader).await?;
            return self.write(&context, changes(ts)).await;
        }
        let mut inner = Request::new(self.service.clone(), self.deadline, self.ledger);
        // A task of its own: a client that hangs up must not free the latches before the write has ended.
        let (result, ledger) = executor::spawn_local(Class::Foreground, async move {
            let result = async {
                let _latched = inner.latch(&context, keys.iter().map(|key| &key[..])).await?;
                let ts = inner.timestamp(&context, reader).await?;
                inner.write(&context, changes(ts)).await
            }
            .await;
            (result, inner.ledger)
        })
        .await;
        self.ledger = ledger;
        result
    }

    pub(super) async fn delete_range(
        &mut self,
        message: kv::RawDeleteRangeRequest,
    ) -> Outcome<kv::RawDeleteRangeResponse> {
        let context = frees(message.context);
        let reader = self.reader(&context, &message.cf, [])?;
        self.check_range(&message.start_key, &message.end_key)?;
        check_lengths([&message.start_key, &message.end_key])?;
        if !message.end_key.is_empty() && message.start_key >= message.end_key {
            self.view_of_leader(&context).await?;
            return Ok(kv::RawDeleteRangeResponse::default());
        }
        let end = if message.end_key.is_empty() { Vec::new() } else { reader.mode.prefix(&message.end_key) };
        let change = Modify::DeleteRange {
            cf: reader.cf,
            start: reader.mode.prefix(&message.start_key).into(),
            end: end.into(),
        };
        self.write(&context, vec![change]).await?;
        Ok(kv::RawDeleteRangeResponse::default())
    }

    pub(super) async fn compare_and_swap(&mut self, message: kv::RawCasRequest) -> Outcome<kv::RawCasResponse> {
        let context = message.context.clone().unwrap_or_default();
        let reader = self.writer(&context, &message.cf, [&message.key])?;
        let expires = self.expires(reader, message.ttl)?;
        let mut inner = Request::new(self.service.clone(), self.deadline, self.ledger);
        // A task of its own: a client that hangs up must not free the latch between the read and the write.
        let (result, ledger) = executor::spawn_local(Class::Foreground, async move {
            let result = inner.swap(context, reader, expires, message).await;
            (result, inner.ledger)
        })
        .await;
        self.ledger = ledger;
        result
    }

    async fn swap(
        &mut self,
        context: Context,
        reader: RawReader,
        expires: u64,
        message: kv::RawCasRequest,
    ) -> Outcome<kv::RawCasResponse> {
        let unlatched = self.shard(&context)?.config.is_planted(PlantedFault::NoLatches);
        let latched = (!unlatched).then_some(&message.key[..]);
        let _latched = self.latch(&context, latched).await?;
        let (_, read) = self.view_of_leader(&context).await?;
        self.check_keys(&read, [&message.key])?;
        let key = message.key.clone();
        let found = self.look(&read, 1, value_bytes, move |view| mvcc::raw::get(view, reader, &key)).await?;
        let expected = match &found {
            None => message.previous_not_exist,
            Some(value) => !message.previous_not_exist && value.value == message.previous_value,
        };
        if expected {
            let ts = self.timestamp(&context, reader).await?;
            let change = put_change(reader, &message.key, &message.value, expires, ts);
            // Another leader may have written between two terms of this one.
            let is_blind = self.shard(&context)?.config.is_planted(PlantedFault::SwapAcrossTerms);
            let term = (!is_blind).then_some(read.term);
            self.write_in(term, &context, vec![change]).await?;
        }
        Ok(kv::RawCasResponse {
            succeed: expected,
            previous_not_exist: found.is_none(),
            previous_value: found.map(|value| value.value).unwrap_or_default(),
            ..Default::default()
        })
    }
}

fn check_lengths<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Outcome<()> {
    match keys.into_iter().map(Bytes::len).find(|size| *size > KEY_BYTES_MAX) {
        Some(size) => Err(Refusal::Request(format!("max key size exceeded, size: {size}, limit: {KEY_BYTES_MAX}"))),
        None => Ok(()),
    }
}

pub(crate) fn put_change(reader: RawReader, key: &Bytes, value: &Bytes, expires: u64, ts: u64) -> Modify {
    let RawReader { mode, cf, .. } = reader;
    Modify::Put { cf, key: stored_key(mode, key, ts), value: mode.encode_value(value, expires) }
}

/// The context of a request that frees space in the end, and is therefore accepted on a full disk.
pub(crate) fn frees(context: Option<Context>) -> Context {
    let mut context = context.unwrap_or_default();
    context.set_disk_full_opt(kv::DiskFullOpt::AllowedOnAlreadyFull);
    context
}

fn delete_change(reader: RawReader, key: &Bytes, ts: u64) -> Modify {
    let RawReader { mode, cf, .. } = reader;
    match mode {
        RawMode::V2 => Modify::Put { cf, key: mode.encode_key(key, ts), value: RawMode::tombstone() },
        _ => Modify::Delete { cf, key: key.clone() },
    }
}

fn stored_key(mode: RawMode, key: &Bytes, ts: u64) -> Bytes {
    match mode {
        RawMode::V2 => mode.encode_key(key, ts),
        _ => key.clone(),
    }
}
