//! Timestamps of raw writes under API V2.
//!
//! A large batch may wait for small writes or the blocking pool after it has taken its timestamp. A write with a later one
//! must not overtake it, because that write would hide a part of a batch that readers have yet to see. So the batch
//! holds its region's *turn* until it is proposed, and the region's other writes take their timestamps after that.

use base::RegionId;
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::raw::{RawMode, RawReader};
use proto::kvrpcpb::Context;
use shard::{LatchGuard, LatchSet, PendingWrite, RegionError, WriteIntent, WriteOptions, WritePermit, WriteResponse};

use crate::request::Request;
use crate::state::causal_ts::InFlight;
use crate::state::fences::Pass;
use crate::state::pd_clock::PD_TIMEOUT;
use crate::types::response::Outcome;

/// The timestamp of a write, which is 0 except under API V2.
#[derive(Default)]
pub(crate) struct Stamp {
    pub(crate) ts: u64,
    /// The term in which the timestamp was taken.
    term: Option<u64>,
    turn: Option<LatchGuard>,
    in_flight: Option<InFlight>,
    pass: Option<Pass>,
    permit: Option<WritePermit>,
}

impl Stamp {
    /// Lets the region's other writes take their timestamps.
    pub(crate) fn without_turn(self) -> Stamp {
        Stamp { turn: None, ..self }
    }

    /// Ends the turn, and waits for the proposed write. It stays in flight even if its client leaves.
    pub(super) async fn finish(self, writing: PendingWrite) -> Result<WriteResponse, RegionError> {
        drop((self.turn, self.pass));
        let Some(in_flight) = self.in_flight else { return writing.wait().await };
        executor::spawn_local(Class::Foreground, writing.wait().inspect(|_| drop((in_flight, self.permit)))).await
    }

    /// Confines the write to the timestamp's term. Another leader or core respects neither its turn nor its latches.
    pub(crate) fn options(&self) -> WriteOptions {
        WriteOptions { term: self.term, ..Default::default() }
    }
}

pub(crate) async fn take_stamp(request: &Request, context: &Context, reader: RawReader) -> Outcome<Stamp> {
    let (mut stamp, service) = (Stamp::default(), &request.service);
    if reader.mode != RawMode::V2 {
        check_unversioned_write(request, context)?;
        return Ok(stamp);
    }
    // Before the timestamp, which a standby's PD may not have to spare.
    stamp.permit = Some(request.admit_write(WriteIntent::New)?);
    loop {
        stamp.ts = service.causal_ts.next(&service.host, RegionId(context.region_id)).await?;
        if stamp.turn.is_some() || service.write_turns.is_empty() {
            break;
        }
        keep_turn(request, context, &mut stamp).await?;
    }
    // The timestamp is above the region's versions only if this core serves the region now. The write's own check
    // may come after a wait for flow control, during which the peer can be elected.
    stamp.term = Some(request.shard(context)?.check_accepts_write(context)?);
    stamp.in_flight = Some(service.causal_ts.start_write(RegionId(context.region_id), stamp.ts));
    stamp.pass = Some(service.fences.pass(RegionId(context.region_id)));
    Ok(stamp)
}

/// Checks a write under API V1.
pub(super) fn check_unversioned_write(request: &Request, context: &Context) -> Outcome<()> {
    let is_fatal =
        request.service.cdc.subscriptions.get() > 0 && request.shard(context)?.ctx.config.testing.poses_as_tikv;
    assert!(!is_fatal, "a raw write of API V1 ends a TiKV that serves a change feed");
    request.admit_write(WriteIntent::Unversioned).map(drop)
}

/// Returns a fresh stamp that has the turn, once all writes with earlier ones are proposed.
pub(super) async fn stamp_in_order(request: &Request, context: &Context, reader: RawReader) -> Outcome<Stamp> {
    // The batch may be older than a moment that a user has noted just before. Without PD, the next call fails.
    request.service.causal_ts.renew(&request.service.host, PD_TIMEOUT / 4).await;
    let mut stamp = take_stamp(request, context, reader).await?;
    stamp.pass = None;
    keep_turn(request, context, &mut stamp).await?;
    request.service.fences.drain(RegionId(context.region_id)).await?;
    Ok(stamp)
}

/// Makes later writes wait until `stamp` is dropped. Does not suspend if nothing has since [`take_stamp`].
pub(super) async fn keep_turn(request: &Request, context: &Context, stamp: &mut Stamp) -> Outcome<()> {
    if stamp.ts != 0 && stamp.turn.is_none() {
        // The holder may wait for PD, and then for flow control.
        let limit = PD_TIMEOUT + request.shard(context)?.ctx.config.busy_timeout;
        let acquire = request.service.write_turns.acquire(LatchSet::of([context.region_id.to_be_bytes()]));
        let busy = |_| RegionError::ServerIsBusy { reason: "large writes are queued".into(), backoff_ms: 100 };
        stamp.turn = Some(Box::pin(executor::timeout(limit, acquire)).await.map_err(busy)?);
    }
    Ok(())
}
