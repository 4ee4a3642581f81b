//! etcd's KV, Lease and Watch services on every member, because etcd's clients spread their requests over all members.
//!
//! ```text
//!   KV, Lease                   ─▶ executed by the leader; other members forward them (`forward`)
//!   Watch, MetaStorage's Watch  ─▶ served from this member's applied state, regardless of leader changes
//! ```
//!
//! A member that has been without a leader for several election timeouts is *cut off*. It ends its streams and refuses
//! requests, in a way that makes clients move to another member.

mod forward;
mod meta_watch;
mod watch;
mod watchers;

pub(super) use forward::{QUERY_REGION, execute, is_forwarded_service};

use super::Member;
use crate::signal::Signal;
use base::Instant;
use futures_util::FutureExt as _;
use proto::rpc::{CallContext, Service, Status};
use proto::{etcdserverpb, meta_storagepb};
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// A member is cut off after this many election timeouts without a leader.
const CUT_OFF_ELECTIONS: u32 = 6;
/// How often a stream checks that its member is still available.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// What the Raft loop tells the etcd services about the local replica.
pub(super) struct Progress {
    /// The last time at which this member was serving as the leader or keeping up with one; see `is_current`.
    current_at: Cell<Instant>,
    revision: Cell<i64>,
    /// Raised when the applied revision changes.
    advanced: Signal,
}

impl Progress {
    pub(super) fn new() -> Progress {
        Progress { current_at: Cell::new(executor::now()), revision: Cell::new(0), advanced: Signal::default() }
    }
}

/// Returns the handler of a streaming method that every member serves, or `None` for any other method.
pub(super) fn stream_service(member: &Rc<Member>, name: &'static str, method: &str) -> Option<Rc<dyn Service>> {
    let member = Rc::clone(member);
    Some(match (name, method) {
        (etcdserverpb::LEASE_NAME, forward::KEEP_ALIVE) => {
            Rc::new(etcdserverpb::LeaseService::new(Rc::new(forward::KeepAliveHandler(member))))
        }
        (etcdserverpb::WATCH_NAME, _) => Rc::new(etcdserverpb::WatchService::new(Rc::new(watch::WatchHandler(member)))),
        (meta_storagepb::META_STORAGE_NAME, "Watch") => {
            Rc::new(meta_storagepb::MetaStorageService::new(Rc::new(meta_watch::MetaWatchHandler(member))))
        }
        _ => return None,
    })
}

impl Member {
    /// Wakes the watches if entries were applied, and records whether the replica is current.
    pub(super) fn publish_progress(&self) {
        let revision = self.applied_revision();
        if self.progress.revision.replace(revision) != revision {
            self.progress.advanced.raise();
        }
        if self.is_current() {
            self.progress.current_at.set(executor::now());
        }
    }

    fn applied_revision(&self) -> i64 {
        self.node.borrow().state().space().revision()
    }

    /// Waits until a revision above `seen` is applied.
    async fn until_applied_after(&self, seen: i64) {
        self.progress.advanced.wait(|| (self.applied_revision() > seen).then_some(())).await;
    }

    /// Returns whether this member keeps up with the group: it serves as the leader, or it has recently heard from the
    /// leader and its disk is not stalled.
    fn is_current(&self) -> bool {
        self.serving_term().is_some() || self.live_leader().is_some() && !self.node.borrow().is_stalled()
    }

    fn election_timeout(&self) -> Duration {
        self.config.raft_tick * self.config.raft_election_ticks
    }

    /// Fails if this member is stopping or cut off. Clients retry after this error, so it must not be returned for a
    /// request that may have taken effect.
    fn check_available(&self, cx: &CallContext) -> Result<(), Status> {
        let behind = executor::now().since(self.progress.current_at.get());
        let is_cut_off = behind > self.election_timeout() * CUT_OFF_ELECTIONS && !self.is_current();
        // etcd's clients set `hasleader` on calls that must fail while the member has no leader.
        if is_cut_off && cx.metadata.get_str("hasleader") == Some("true") {
            return Err(Status::unavailable("etcdserver: no leader"));
        }
        if is_cut_off || self.is_stopping() {
            // On this text etcd's Go client tries the next member, even with a write.
            return Err(Status::unavailable("there is no connection available"));
        }
        Ok(())
    }

    /// Runs a stream's handler for as long as this member is available.
    pub(super) async fn while_available(
        &self,
        cx: &CallContext,
        handler: impl Future<Output = Result<(), Status>>,
    ) -> Result<(), Status> {
        let unavailable = async {
            loop {
                self.check_available(cx)?;
                executor::sleep(STREAM_CHECK_INTERVAL).await;
            }
        };
        let (mut unavailable, mut handler) = (pin!(unavailable.fuse()), pin!(handler.fuse()));
        futures_util::select_biased! {
            result = unavailable => result,
            result = handler => result,
        }
    }
}
