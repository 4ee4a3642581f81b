//! The region heartbeat stream, which carries leaders' reports to PD and operators back.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::select;
use proto::pdpb::{RegionHeartbeatRequest, RegionHeartbeatResponse};
use proto::rpc::{CallContext, Status};

use crate::client::{BACKOFF_MAX, Inner};
use crate::members::Route;

/// Backoff before the stream is reopened. It doubles up to [`BACKOFF_MAX`] while streams to one member keep failing
/// quickly, because each new stream triggers a report of every region.
const REOPEN_BACKOFF: Duration = Duration::from_millis(200);
/// A stream that lasts this long resets the backoff.
const HEALTHY_STREAM_AGE: Duration = Duration::from_secs(5);

/// An event on the region heartbeat stream.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "operators are the common case and are not stored")]
pub enum PdEvent {
    /// A new stream is open. PD may have lost its leader information, so the store must report every region it leads.
    Connected,
    /// An operator step for a region, or the rejection of a heartbeat if the header has an error.
    Operator(RegionHeartbeatResponse),
}

type Handler = Rc<dyn Fn(PdEvent)>;

/// Unsent heartbeats. Only the newest of each region is kept, so the number of regions bounds the size.
#[derive(Default)]
pub(super) struct Outbox {
    reports: RefCell<BTreeMap<u64, RegionHeartbeatRequest>>,
    wake: executor::Notify,
    handler: RefCell<Option<Handler>>,
    connected: Cell<bool>,
}

impl Outbox {
    pub(super) fn put(&self, mut report: RegionHeartbeatRequest) {
        let Some(id) = report.region.as_ref().map(|region| region.id) else { return };
        let mut reports = self.reports.borrow_mut();
        if let Some(older) = reports.remove(&id) {
            merge_flow(&older, &mut report);
        }
        reports.insert(id, report);
        drop(reports);
        self.wake.notify();
    }

    pub(super) fn listen(&self, handler: Handler) {
        *self.handler.borrow_mut() = Some(handler);
        if self.connected.get() {
            self.emit(PdEvent::Connected);
        } else {
            self.wake.notify();
        }
    }

    fn emit(&self, event: PdEvent) {
        let handler = self.handler.borrow().clone();
        if let Some(handler) = handler {
            handler(event);
        }
    }

    /// Requeues an unsent heartbeat, or merges it into a newer one.
    fn requeue(&self, report: RegionHeartbeatRequest) {
        let Some(id) = report.region.as_ref().map(|region| region.id) else { return };
        let mut reports = self.reports.borrow_mut();
        match reports.get_mut(&id) {
            Some(newer) => merge_flow(&report, newer),
            None => drop(reports.insert(id, report)),
        }
    }
}

/// Adds the flow statistics of an unsent heartbeat to the one that replaces it.
fn merge_flow(older: &RegionHeartbeatRequest, newer: &mut RegionHeartbeatRequest) {
    newer.bytes_written += older.bytes_written;
    newer.bytes_read += older.bytes_read;
    newer.keys_written += older.keys_written;
    newer.keys_read += older.keys_read;
    if let (Some(older), Some(newer)) = (&older.query_stats, &mut newer.query_stats) {
        newer.get += older.get;
        newer.put += older.put;
    }
    if let (Some(older), Some(newer)) = (&older.interval, &mut newer.interval) {
        newer.start_timestamp = newer.start_timestamp.min(older.start_timestamp);
    }
}

/// Keeps the stream open for the lifetime of the client. With `is_on_demand`, that starts at its first use.
pub(super) async fn run(inner: Rc<Inner>, is_on_demand: bool) {
    let outbox = &inner.heartbeats;
    while is_on_demand && outbox.handler.borrow().is_none() && outbox.reports.borrow().is_empty() {
        outbox.wake.notified().await;
    }
    let mut wait = REOPEN_BACKOFF;
    loop {
        let Ok(route) = inner.members.route().await else { continue };
        let opened = executor::now();
        let Err(status) = inner.members.run_on(&route, serve(&inner, &route)).await;
        inner.heartbeats.connected.set(false);
        tracing::debug!(%status, "the region heartbeat stream closed");
        inner.members.report_failure(&route);
        if executor::now().since(opened) >= HEALTHY_STREAM_AGE {
            wait = REOPEN_BACKOFF;
        }
        // A new leader needs the reports at once.
        let paused = inner.members.run_on(&route, executor::sleep(wait).map(Ok)).await;
        wait = if paused.is_ok() { (wait * 2).min(BACKOFF_MAX) } else { REOPEN_BACKOFF };
    }
}

/// Opens a stream, then sends heartbeats and delivers operators until it closes.
async fn serve(inner: &Inner, route: &Route) -> Result<!, Status> {
    let (requests, mut responses) = route.stub().region_heartbeat(CallContext::default()).await?;
    inner.heartbeats.connected.set(true);
    inner.heartbeats.emit(PdEvent::Connected);
    let send = async {
        loop {
            let next = inner.heartbeats.reports.borrow_mut().pop_first();
            let Some((_, mut report)) = next else {
                inner.heartbeats.wake.notified().await;
                continue;
            };
            report.header = inner.header();
            if let Err(status) = requests.send(&report).await {
                inner.heartbeats.requeue(report);
                return status;
            }
        }
    };
    let receive = async {
        loop {
            match responses.next().await {
                Ok(Some(operator)) => inner.heartbeats.emit(PdEvent::Operator(operator)),
                Ok(None) => return Status::unavailable("PD closed the stream"),
                Err(status) => return status,
            }
        }
    };
    Err(select(pin!(send), pin!(receive)).await.factor_first().0)
}
