//! The limits that a mirror puts on clients' requests.

use std::time::Duration;

use base::{CoreId, RegionId, TimeStamp};
use proto::errorpb;
use proto::kvrpcpb::Context;
use shard::{CoordinatorMessage, ReadRefusal, WriteIntent, WritePermit};

use super::Request;
use crate::types::response::{CommandError, Outcome};

/// How long a read waits for the frontier. A client's timestamp is usually newer only than the node's copy of it.
const FRONTIER_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(250);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(32);

impl Request {
    /// Returns the permit for a write. Clients pass a refusal on to their application.
    #[inline]
    pub(crate) fn admit_write(&self, intent: WriteIntent) -> Outcome<WritePermit> {
        self.service.host.admit_write(intent).map_err(CommandError::Request)
    }

    /// Returns the permit for a transactional command, or the refusal of one that may be a repetition.
    ///
    /// A client takes a refusal for a failed transaction, so a closed cluster still reads for one that it has served. The
    /// refusal applies unless the command turns out to have taken effect before.
    #[inline]
    pub(crate) fn admit_command(
        &self,
        locking_txn: Option<TimeStamp>,
        stored_ts: TimeStamp,
    ) -> Outcome<Result<WritePermit, String>> {
        let host = &self.service.host;
        match host.admit_write(if locking_txn.is_some() { WriteIntent::New } else { WriteIntent::Finish }) {
            Err(refusal) if !host.node.resources.mirror.has_served(locking_txn.unwrap_or(stored_ts)) => {
                Err(CommandError::Request(refusal))
            }
            permit => Ok(permit),
        }
    }

    /// Checks that a transaction has read the data as of `start_ts`, so that its conflicts are those after that.
    #[inline]
    pub(crate) fn check_snapshot(&self, start_ts: TimeStamp) -> Outcome<()> {
        if !self.service.host.node.resources.mirror.has_snapshot(start_ts) {
            let message =
                format!("the mirror has changed this cluster's data as of {start_ts}; begin a new transaction");
            return Err(CommandError::Request(message));
        }
        Ok(())
    }

    /// Checks that a flashback finds the data as of `version`. It would delete the keys that the mirror has not copied.
    /// It fails only where a read of the encoded `range` does.
    pub(crate) fn check_flashback_version(&self, version: TimeStamp, range: (&[u8], &[u8])) -> Outcome<()> {
        let gate = &self.service.host.node.resources.mirror;
        if gate.check_read(version).is_err() || gate.check_history(version, [range]).is_err() {
            let message =
                format!("the mirror has not copied the data as of {version}; flash back to a later timestamp");
            return Err(CommandError::Request(message));
        }
        Ok(())
    }

    /// Returns the timestamp of the data that a read at `ts` gets.
    #[inline]
    pub(crate) fn read_ts(&self, ts: TimeStamp) -> TimeStamp {
        self.service.host.node.resources.mirror.read_ts(ts)
    }

    /// Checks that the cluster has complete data at `ts`.
    #[inline]
    pub(crate) fn check_readable(&self, context: &Context, ts: TimeStamp) -> Outcome<()> {
        self.find_refusal(context, ts).map_err(|refusal| to_error(context, refusal))
    }

    #[inline]
    fn find_refusal(&self, context: &Context, ts: TimeStamp) -> Result<(), ReadRefusal> {
        let (host, id) = (&self.service.host, RegionId(context.region_id));
        let bounds = || {
            let region = host.local(id).ok()?.region_by_id(id)?;
            Some((region.start_key.clone(), region.end_key.clone()))
        };
        host.node.resources.mirror.check_read(ts)?;
        host.node.resources.mirror.check_removals(ts, bounds)
    }

    /// Checks that the cluster has the history of the encoded `ranges` at `ts`. Call it after the read.
    #[inline]
    pub(crate) fn check_history<K: AsRef<[u8]>>(
        &self,
        ts: TimeStamp,
        ranges: impl IntoIterator<Item = (K, K)>,
    ) -> Outcome<()> {
        self.service.host.node.resources.mirror.check_history(ts, ranges).map_err(CommandError::Read)
    }

    /// Like [`check_readable`](Self::check_readable), but waits a moment for the data.
    pub(crate) async fn wait_until_readable(&self, context: &Context, ts: TimeStamp) -> Outcome<()> {
        let (host, mut pause, mut waited) = (&self.service.host, POLL_INTERVAL_MIN, Duration::ZERO);
        let mut first_refusal = None;
        loop {
            match self.find_refusal(context, ts) {
                Err(ReadRefusal::NotYet(_)) if waited < FRONTIER_WAIT => {}
                // Clients do not retry this refusal, so it must rest on a record from after their timestamp.
                Err(ReadRefusal::Incomplete(_, read_at))
                    if waited < FRONTIER_WAIT && read_at < *first_refusal.get_or_insert_with(executor::now) => {}
                result => return result.map_err(|refusal| to_error(context, refusal)),
            }
            if waited.is_zero() {
                host.control_lossy(CoreId(0), CoordinatorMessage::RefreshMirror);
            }
            Box::pin(executor::sleep(pause)).await;
            (waited, pause) = (waited + pause, POLL_INTERVAL_MAX.min(pause * 2));
        }
    }
}

#[cold]
fn to_error(context: &Context, refusal: ReadRefusal) -> CommandError {
    match refusal {
        ReadRefusal::NotYet(message) | ReadRefusal::Skipped(message) => {
            let (region_id, peer_id) = (context.region_id, context.peer.map_or(0, |peer| peer.id));
            let data_is_not_ready = Some(errorpb::DataIsNotReady { region_id, peer_id, safe_ts: 0 });
            CommandError::Relayed(Box::new(errorpb::Error { message, data_is_not_ready, ..Default::default() }))
        }
        ReadRefusal::Incomplete(message, _) | ReadRefusal::Never(message) => CommandError::Read(message),
    }
}
