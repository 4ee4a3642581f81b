//! Runs the leader's requests. Those that may change the state run to their end, even if their clients leave.
//!
//! A handler changes the state, waits for the commit, and then updates what the leader derives from that state: the
//! region tree, the scheduler, the id watermark. The commit happens with or without the client, and so must the rest.

use super::dispatch::until_term_ends;
use crate::leader::LeaderState;
use crate::slices::run_in;
use executor::Class;
use futures_util::FutureExt as _;
use proto::rpc::{LocalFuture, Status};
use std::rc::Rc;

/// No request starts while this many run without a client. The server's limits cover only those with one.
const ABANDONED_MAX: usize = 16 << 10;

/// The unary gRPC requests and the REST requests of one term.
pub(super) struct Requests {
    leader_state: Rc<LeaderState>,
    /// Each running request holds a clone.
    running: Rc<()>,
    /// Each waiting client holds a clone.
    waiting: Rc<()>,
}

impl Requests {
    pub(super) fn new(leader_state: Rc<LeaderState>) -> Requests {
        Requests { leader_state, running: Rc::new(()), waiting: Rc::new(()) }
    }

    /// Returns the number of running requests whose client has left.
    pub(super) fn abandoned(&self) -> usize {
        Rc::strong_count(&self.running).saturating_sub(Rc::strong_count(&self.waiting))
    }

    /// Runs `work` that may stop at any wait, until it or the term ends, or the future is dropped. It continues in
    /// `class` after its first wait or yield.
    pub(super) async fn read<T: 'static>(
        &self,
        class: Class,
        mut work: LocalFuture<Result<T, Status>>,
    ) -> Result<T, Status> {
        if let Some(result) = (&mut work).now_or_never() {
            return result;
        }
        let leader_state = Rc::clone(&self.leader_state);
        run_in(class, async move { until_term_ends(&leader_state, work).await }).await
    }

    /// Runs `work` until it or the term ends. Dropping the future does not stop it.
    pub(super) async fn run<T: 'static>(&self, mut work: LocalFuture<Result<T, Status>>) -> Result<T, Status> {
        if self.abandoned() >= ABANDONED_MAX {
            return Err(Status::resource_exhausted("PD has too many unfinished requests; retry later"));
        }
        // Most requests never wait, and need no task.
        if let Some(result) = (&mut work).now_or_never() {
            return result;
        }
        let (leader_state, running) = (Rc::clone(&self.leader_state), Rc::clone(&self.running));
        let _waiting = Rc::clone(&self.waiting);
        let finish = async move {
            let _running = running;
            until_term_ends(&leader_state, work).await
        };
        executor::spawn_local(Class::Foreground, finish).await
    }
}
