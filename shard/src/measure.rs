//! Scans a region for its size and split keys, and applies the result.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use executor::Class;
use futures_channel::oneshot;

use super::meta::PeerMeta;
use super::peer::{PeerState, Phase};
use super::shard::{Input, Shard, add};
use super::split::{Measured, measure};

/// Delay before the periodic check retries a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(60);

impl Shard {
    /// Starts a scan of a region that may have grown large enough to split.
    pub(crate) fn measure_if_due(self: &Rc<Self>, peer: &mut PeerState) {
        let (bytes, keys) = peer.unmeasured;
        let due = bytes >= self.config.split_check_diff_bytes || keys >= (self.config.region_max_keys / 8).max(1);
        let large = peer.meta.approximate_bytes >= self.config.region_max_bytes
            || peer.meta.stats.write_records >= self.config.region_max_keys;
        if due && large && peer.phase == Phase::Serving {
            drop(self.measure(peer));
        }
    }

    /// Starts a scan unless one is running. The receiver gets the bytes read once the result is applied.
    pub(crate) fn measure(self: &Rc<Self>, peer: &mut PeerState) -> oneshot::Receiver<u64> {
        let (reply, receiver) = oneshot::channel();
        if std::mem::replace(&mut peer.measuring, true) {
            return receiver;
        }
        peer.unmeasured = (0, 0);
        let (shard, config, before) = (self.clone(), self.config.clone(), Box::new(peer.meta.clone()));
        let (snapshot, ttl, region) = (self.engine.snapshot(), self.engine.ttl(), before.region.clone());
        executor::spawn_local(Class::Background, async move {
            let work = move || measure(&snapshot, &region, &config, ttl.as_ref());
            let result = executor::blocking(Class::Background, work).await;
            shard.push(Input::Measured { before, result, reply });
        });
        receiver
    }

    pub(crate) fn step_measured(
        &self,
        before: &PeerMeta,
        result: Result<Measured, String>,
        reply: oneshot::Sender<u64>,
    ) {
        let region = before.region_id();
        let mut peers = self.peers.borrow_mut();
        // A Raft snapshot or a migration replaces the peer's state, and the new one is not measuring.
        let Some(peer) = peers.get_mut(&region).filter(|peer| peer.measuring) else { return };
        peer.measuring = false;
        let measured = match result {
            Ok(measured) if peer.meta.version() == before.version() => measured,
            Ok(_) => return self.maintenance.wake(),
            Err(error) => {
                peer.checks.retry_at = executor::now() + RETRY_DELAY;
                return tracing::warn!(%region, %error, "failed to measure a region");
            }
        };
        add(&self.metrics.measured_bytes_total, measured.bytes);
        let reported = self.reported_bytes(peer);
        peer.checks.record_scan(before.stats.measured_bytes, &measured);
        peer.meta.record_scan(&measured, before);
        if peer.is_leader() && !measured.split_keys.is_empty() {
            self.outlet.split_due(self.id, (*peer.meta.region).clone(), measured.split_keys);
        } else if peer.is_leader() && self.reported_bytes(peer) != reported {
            self.report(peer);
        }
        drop(peers);
        self.save_stats(region);
        // Most callers do not wait.
        let _ = reply.send(measured.bytes + measured.expired_bytes);
    }

    /// Writes a peer's statistics with its apply state. Call only between applies, when that state matches the engine.
    pub(crate) fn save_stats(&self, region: RegionId) {
        let mut batch = self.engine.batch();
        match self.peers.borrow().get(&region) {
            Some(peer) if peer.phase == Phase::Serving => peer.meta.put_applied(&mut batch),
            _ => return,
        }
        // If this fails, the next apply writes them or reports the failure. A restart before that scans again.
        let _ = self.write_now(batch);
    }

    /// Returns the size to report to PD. 0 means unknown and prevents merges, so an unmeasured estimate is reported
    /// only if it is too large for a merge.
    pub(crate) fn reported_bytes(&self, peer: &PeerState) -> u64 {
        let bytes = peer.meta.approximate_bytes;
        let is_known = peer.meta.stats.measured_bytes.is_some() || bytes >= self.config.region_split_bytes / 4;
        if is_known { bytes.max(1) } else { 0 }
    }
}
