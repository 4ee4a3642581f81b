//! Sends a region's data to the target shard of a migration, in chunks.

use std::collections::VecDeque;
use std::rc::Rc;

use base::CoreId;
use engine::{EncodedBatch, EngineSnapshot, data_range};
use mvcc::Cf;
use proto::metapb;

use crate::migration::link::link;
use crate::peer::{PeerState, Phase};
use crate::router::control::{Control, MigrationMessage, MigrationReply};
use crate::router::core::CoreHost;
use crate::router::message::{ReplyReceiver, reply};
use crate::router::region_map::MigrationTicket;
use crate::snapshot::format::read_chunk;
use crate::state::range_plan::PlanSnapshot;
use crate::state::{EngineRange, Purpose, RangePlan, Shard};
use crate::types::{InjectedBug, MigrationError};

/// Maximum chunks in flight. The source reads the next chunk while the target writes earlier ones.
const CHUNKS_IN_FLIGHT: usize = 4;

/// Clears the region's range at the target and copies its data there. The copy is valid as long as the returned plan.
pub(crate) async fn copy(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    region: &metapb::Region,
) -> Result<RangePlan, MigrationError> {
    let plan = RangePlan::begin_at(source, ticket.region, Purpose::Migration)?;
    let (shard, start, end) = (ticket.target, region.start_key.clone(), region.end_key.clone());
    let prepare = |reply| MigrationMessage::Prepare { shard, region: ticket.region, start, end, reply };
    call_core(host, host.core_of(shard), prepare).await?;
    let (snapshot, range) = (plan.snapshot(source), data_range(&region.start_key, &region.end_key));
    for cf in Cf::DATA {
        let linked = link(host, source, ticket, (cf, &range)).await?;
        let is_compared = linked.is_some() && !source.ctx.config.is_injected(InjectedBug::LinkedSstsNotCompared);
        let mut in_flight = VecDeque::new();
        let mut copied = send_data(host, source, ticket, &snapshot, (cf, &range), is_compared, &mut in_flight).await;
        for written in in_flight {
            // Wait for all chunks even after an error. A late write could corrupt the next attempt.
            copied = copied.and(await_reply(written).await);
        }
        copied?;
    }
    Ok(plan)
}

/// Sends `delta`, the writes that the source has applied since the copy started, in order and one chunk at a time.
pub(crate) async fn send_changes(
    host: &Rc<CoreHost>,
    ticket: &MigrationTicket,
    delta: &EncodedBatch,
    chunk_bytes: usize,
) -> Result<(), MigrationError> {
    let (shard, mut ops) = (ticket.target, delta.ops().peekable());
    while ops.peek().is_some() {
        let mut changes = EncodedBatch::new();
        while changes.data_bytes() < chunk_bytes.max(1)
            && let Some(op) = ops.next()
        {
            changes.add(op);
        }
        call_core(host, host.core_of(shard), |reply| MigrationMessage::Data { shard, changes, replaces: None, reply })
            .await?;
    }
    Ok(())
}

/// Sends the region's data in one CF to the target. The last chunks are still `in_flight` on return.
async fn send_data(
    host: &CoreHost,
    source: &Shard,
    ticket: &MigrationTicket,
    snapshot: &PlanSnapshot,
    (cf, (lower, upper)): (Cf, &EngineRange),
    is_compared: bool,
    in_flight: &mut VecDeque<ReplyReceiver<Result<(), MigrationError>>>,
) -> Result<(), MigrationError> {
    let (shard, chunk_bytes) = (ticket.target, source.ctx.config.migration_chunk_bytes);
    let mut from = Some(lower.clone());
    while let Some(at) = from {
        let (start, end) = (at.clone(), upper.clone());
        let work = move |snapshot: &EngineSnapshot| read_chunk(snapshot, cf, &start, &end, chunk_bytes);
        let entries;
        (entries, from) = snapshot.read(work).await?.map_err(|error| MigrationError::Failed(error.to_string()))?;
        if source.peers.find(ticket.region).is_ok_and(|peer| may_wait(&peer)) {
            let bytes: usize = entries.iter().map(|(_, key, value)| key.len() + value.len()).sum();
            source.ctx.resources.disk_budget.pace(bytes as u64).await;
        }
        if is_compared || !entries.is_empty() {
            let (reply, written) = reply();
            let mut changes = EncodedBatch::with_capacity(2 * chunk_bytes);
            entries.iter().for_each(|(cf, key, value)| changes.put(*cf, key, value));
            let replaces = is_compared.then(|| (cf, (at, from.as_ref().unwrap_or(upper).clone())));
            host.control(host.core_of(shard), MigrationMessage::Data { shard, changes, replaces, reply });
            in_flight.push_back(written);
        }
        if in_flight.len() >= CHUNKS_IN_FLIGHT
            && let Some(written) = in_flight.pop_front()
        {
            await_reply(written).await?;
        }
    }
    Ok(())
}

/// Returns whether the copy waits for the disk budget. It does not while clients wait, or once the delta might overflow.
fn may_wait(peer: &PeerState) -> bool {
    const DELTA_BYTES_MAX: usize = 8 << 20;
    peer.phase == Phase::Serving
        && peer.migration.delta.as_ref().is_some_and(|delta| delta.data_bytes() < DELTA_BYTES_MAX)
}

/// Sends a migration step to `core`, and waits for its result.
pub(crate) async fn call_core<C: Into<Control>>(
    host: &Rc<CoreHost>,
    core: CoreId,
    message: impl FnOnce(MigrationReply) -> C,
) -> Result<(), MigrationError> {
    let (reply, receiver) = reply();
    host.control(core, message(reply));
    await_reply(receiver).await
}

async fn await_reply(receiver: ReplyReceiver<Result<(), MigrationError>>) -> Result<(), MigrationError> {
    receiver.wait().await.ok_or(MigrationError::Closing)?
}
