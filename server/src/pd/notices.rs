//! Tells PD about failing change feeds and a stopped GC, for `basalt ctl health` and the console.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pd_client::Notice;

use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::balance::drain_failures;

/// The lag from which a feed is reported, and how long a failure is.
const MINUTE: Duration = Duration::from_secs(60);

/// Calls PD only while there is something to report.
pub(crate) async fn post(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let (store, mut failed_at, mut may_be_posted) = (host.node.store.0, None, false);
    loop {
        executor::sleep(node.settings().store_heartbeat.min(Notice::LIFETIME / 4)).await;
        let ((lag, failures), now, mut notices) =
            (node.cdc_limits.take_lag_and_failures(), executor::now(), coordinator.gc_notices.borrow().clone());
        if node.reminds_of_upgrade.load(std::sync::atomic::Ordering::Relaxed) {
            let text =
                "all stores are upgraded; run `basalt ctl upgrade finalize`, or `hold` to keep the way back open";
            notices.push(Notice::warning("upgrade-pending", text.into()));
        }
        let mut warn = |kind, text: &str| notices.push(Notice::warning(kind, format!("store {store} {text}")));
        failed_at = (failures > 0).then_some(now).or(failed_at).filter(|at| now.since(*at) < MINUTE);
        if failed_at.is_some() {
            warn("feed-fails", "has ended a change feed that was congested or unreadable; its log has the cause");
        }
        if let Some(last) = drain_failures(&coordinator).iter().find(|last| last.failed_copies > 2) {
            let text = format!("cannot copy region {} out of a surplus shard; its /status has the cause", last.region);
            warn("drain-blocked", &text);
        }
        if let Some((disk, dir)) = coordinator.log_disk.get().zip(node.log_disk.get())
            && disk.usage > shard::DiskUsage::Normal
        {
            let text =
                format!("rejects writes because the disk of its Raft logs is full; free space in {}", dir.display());
            warn("log-disk-full", &text);
        }
        if lag >= MINUTE {
            warn("feed-lags", &format!("has a change feed that is {} s behind", lag.as_secs()));
        }
        if host.node.resources.is_gc_stopped() {
            warn("gc-stopped", "runs no GC; unless `br restore point` is running, set gc.ratio-threshold back to 1.1");
        }
        if may_be_posted || !notices.is_empty() {
            may_be_posted = Box::pin(pd.post_notices(store, &notices)).await.is_err() || !notices.is_empty();
        }
    }
}
