//! A member's Raft loop.
//!
//! One journal write is in flight at a time. Meanwhile the loop handles messages and ticks, and changes accumulate.
//! They are proposed together when the write completes, so each write batches the changes made during the previous one.

use super::Member;
use super::conf_change::ChangeOutcome;
use crate::clock::lease_now;
use crate::error::PdError;
use crate::metrics::add;
use crate::storage::JournalError;
use base::{ClusterId, Instant};
use futures_util::FutureExt as _;
use pd_core::raft::{Output, Write};
use proto::rpc::LocalFuture;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

/// After this time without a write the journal gets a seal: an empty record that marks earlier ones as acknowledged.
const SEAL_AFTER: Duration = Duration::from_millis(10);

/// An empty file that exists while the member lacks entries that it had acknowledged.
const LOSS_FILE: &str = "lost-entries";

/// The journal write in flight.
struct InFlightWrite {
    done: LocalFuture<Result<(), JournalError>>,
    /// True for a record or an image, false for a seal.
    is_raft_write: bool,
}

/// The deadlines at which the loop wakes without an event.
struct Timers {
    /// The next tick; `None` for an idle single member.
    tick: Option<Instant>,
    /// When to write a seal, unless another write starts first.
    seal: Option<Instant>,
}

impl Member {
    /// Runs until [`Member::stop`] or a fatal error.
    pub(crate) async fn run(self: Rc<Self>) -> Result<(), PdError> {
        let outcome = self.drive().await;
        self.end_term();
        self.stopped.set(true);
        self.changed.raise();
        self.journal.wait_for_checkpoint().await;
        outcome
    }

    async fn drive(self: &Rc<Self>) -> Result<(), PdError> {
        let mut is_loss_recorded = self.resume_loss().await?;
        if self.node.borrow().is_sole_voter() {
            // Campaign first, so that the first image includes the vote.
            self.node.borrow_mut().campaign();
        }
        let mut timers = Timers { tick: None, seal: None };
        let mut writing: Option<InFlightWrite> = None;
        loop {
            self.feed_inputs(&mut timers, writing.is_none());
            let leader = self.node.borrow().leader();
            let outputs = self.node.borrow_mut().poll()?;
            if is_loss_recorded != self.node.borrow().has_lost_entries() {
                is_loss_recorded = !is_loss_recorded;
                Box::pin(self.record_loss(is_loss_recorded)).await?;
            }
            self.handle_outputs(outputs);
            self.sync_membership();
            self.sync_cluster_id();
            self.sync_policy();
            self.sync_term();
            self.report_stalls();
            self.publish_progress();
            if self.node.borrow().leader() != leader {
                self.changed.raise();
            }
            if writing.is_none() {
                writing = self.start_write(&mut timers);
            }
            if writing.is_some() {
                timers.tick.get_or_insert_with(|| executor::now() + self.config.raft_tick);
            }
            if writing.is_none() {
                if let Some(error) = self.failure.take() {
                    return Err(error.into());
                }
                if self.node.borrow().is_removal_confirmed() && !self.node.borrow().has_write() {
                    return Err(PdError::Removed);
                }
                if self.stopping.get() && self.is_drained() {
                    return Ok(self.journal.close().await?);
                }
            }
            if let Some(outcome) = self.wait(&mut writing, &timers).await {
                outcome?;
                if writing.take().is_some_and(|writing| writing.is_raft_write) {
                    self.node.borrow_mut().finish_write();
                    timers.seal = Some(executor::now() + SEAL_AFTER);
                } else {
                    self.node.borrow_mut().finish_seal();
                }
            }
        }
    }

    /// Returns whether an earlier process has recorded a loss. A forced group has accepted it.
    async fn resume_loss(&self) -> Result<bool, PdError> {
        let path = self.config.data_dir.join(LOSS_FILE);
        let is_recorded = executor::fs::exists(&path).await.map_err(|source| PdError::DataDir { path, source })?;
        if is_recorded && self.config.force_new_cluster.is_none() {
            self.node.borrow_mut().resume_loss();
        }
        Ok(is_recorded)
    }

    async fn record_loss(&self, is_open: bool) -> Result<(), PdError> {
        let path = self.config.data_dir.join(LOSS_FILE);
        let recorded = if is_open {
            base::rare::reached("PD member has lost entries");
            tracing::error!(
                "this member has lost entries that it had acknowledged; it does not vote until it has them back"
            );
            executor::fs::write_atomic(&path, &[]).await
        } else {
            tracing::info!("this member takes part in elections again");
            executor::fs::remove_file(&path).await
        };
        recorded.map_err(|source| PdError::DataDir { path, source })
    }

    /// Passes ticks, messages, snapshots and proposals to the node. `is_idle` means that no journal write is in flight;
    /// proposals wait until then.
    fn feed_inputs(&self, timers: &mut Timers, is_idle: bool) {
        let now = lease_now();
        let mut node = self.node.borrow_mut();
        if node.is_alone() && is_idle {
            timers.tick = None;
        } else if timers.tick.is_none_or(|due| executor::now() >= due) {
            node.set_round_trip(self.raft_client.round_trip());
            node.tick(now);
            // Missed ticks are skipped, so that timeouts do not expire during a pause.
            timers.tick = Some(executor::now() + self.config.raft_tick);
            drop(node);
            self.promote_caught_up_learner();
            self.yield_to_preferred_leader();
            node = self.node.borrow_mut();
        }
        if self.raft_client.is_removal_confirmed() && !node.is_removal_confirmed() {
            node.confirm_removal();
        }
        self.inbox_bytes.set(0);
        self.inbox.borrow_mut().drain(..).for_each(|message| node.step(now, message));
        if let Some(snapshot) = self.snapshot.borrow_mut().take() {
            node.install(snapshot);
        }
        if !is_idle {
            return;
        }
        if let Some(term) = &*self.term.borrow() {
            term.leader_state.proposals.enqueue_changes();
            while let Some((number, changes)) = term.leader_state.proposals.next_proposal() {
                node.propose(number, changes);
                if self.config.faults.reply_before_commit {
                    term.leader_state.proposals.committed(number);
                }
                if node.is_alone() {
                    break;
                }
            }
        } else if node.is_sole_voter() && !node.has_write() && node.leader_term().is_none() {
            node.campaign();
        }
    }

    fn handle_outputs(&self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Send(message) => self.raft_client.send(&message),
                Output::Committed(number) => {
                    if let Some(term) = self.current_term() {
                        term.leader_state.proposals.committed(number);
                    }
                }
                // The leader's state includes a change that will never commit, so it must be discarded.
                Output::Rejected(_) => {
                    self.end_term();
                    self.node.borrow_mut().step_down();
                }
                Output::ConfChanged(number, outcome) => {
                    self.changes.borrow_mut().set(number, ChangeOutcome::Done(outcome));
                    self.changed.raise();
                }
                Output::ConfChangeDropped(number) => {
                    self.changes.borrow_mut().set(number, ChangeOutcome::Dropped);
                    self.changed.raise();
                }
                Output::SnapshotWanted(to) => self.raft_client.send_snapshot(to, &self.node.borrow()),
            }
        }
    }

    /// Returns the `Term` that this member serves, or `None` if the node has moved on to a later Raft term. Proposal
    /// numbers restart in each term, so a result from one term must not reach the queue of another.
    fn current_term(&self) -> Option<Rc<super::Term>> {
        let term = self.term.borrow().clone()?;
        (self.node.borrow().term() == term.number).then_some(term)
    }

    /// Ends the term once a recovery has changed the cluster id, so that the next term serves with the new one.
    fn sync_cluster_id(&self) {
        let served = self.term.borrow().as_ref().map(|term| term.leader_state.identity.cluster_id);
        if served.is_some_and(|served| ![ClusterId(0), served].contains(&self.cluster_id())) {
            self.end_term();
            self.node.borrow_mut().step_down();
            self.wake.notify();
        }
    }

    /// Creates or drops the [`super::Term`] to match the node's leadership.
    fn sync_term(self: &Rc<Self>) {
        let (leader_term, lease_state) = (self.node.borrow().leader_term(), self.node.borrow().lease_state());
        self.lease_state.set(lease_state);
        let served_term = self.term.borrow().as_ref().map(|term| term.number);
        if served_term.is_some() && served_term != leader_term {
            self.end_term();
        }
        let has_term = self.term.borrow().is_some();
        if let Some(number) = leader_term
            && !has_term
            && !self.stopping.get()
            && lease_state.is_valid(lease_now())
        {
            self.start_term(number);
            self.wake.notify();
        }
    }

    fn report_stalls(&self) {
        let node = self.node.borrow();
        let path = self.config.data_dir.display();
        match (self.stalled.replace(node.is_stalled()), node.is_stalled()) {
            (false, true) => {
                add(&self.metrics.journal_stalls_total, 1);
                tracing::warn!(%path, "a journal write is stalled; check the disk");
            }
            (true, false) => tracing::info!(%path, "the stalled journal write has completed"),
            _ => {}
        }
        if self.metrics.stall_transfers_total.replace(node.stall_transfers()) != node.stall_transfers() {
            tracing::warn!(%path, "transferring PD leadership because the disk is stalled");
        }
    }

    fn start_write(&self, timers: &mut Timers) -> Option<InFlightWrite> {
        let write = self.node.borrow_mut().start_write(|len| self.journal.has_space(len));
        match write {
            Some(Write::Record(record)) => {
                add(&self.metrics.journal_records_total, 1);
                add(&self.metrics.journal_bytes_total, record.len() as u64);
                if self.journal.needs_file(record.len()) {
                    self.node.borrow_mut().start_file();
                }
                let image = self.journal.wants_checkpoint(record.len()).then(|| self.node.borrow_mut().image());
                add(&self.metrics.journal_images_total, u64::from(image.is_some()));
                let (metrics, started) = (Rc::clone(&self.metrics), executor::now());
                let observe =
                    move |_: &_| metrics.latencies().journal_writes.observe(executor::now().since(started), 1);
                Some(InFlightWrite {
                    done: Box::pin(self.journal.append(record, image).inspect(observe)),
                    is_raft_write: true,
                })
            }
            Some(Write::Image(image)) => {
                add(&self.metrics.journal_images_total, 1);
                Some(InFlightWrite { done: self.journal.replace(image), is_raft_write: true })
            }
            None if timers.seal.is_some_and(|due| executor::now() >= due) => {
                timers.seal = None;
                self.node.borrow_mut().start_seal();
                Some(InFlightWrite { done: self.journal.seal(), is_raft_write: false })
            }
            None => None,
        }
    }

    /// Returns whether all of the leader's changes are committed. Always true on a follower.
    fn is_drained(&self) -> bool {
        let is_empty = self.term.borrow().as_ref().is_none_or(|term| {
            term.leader_state.proposals.enqueue_changes();
            term.leader_state.proposals.is_empty()
        });
        is_empty || self.node.borrow().leader_term().is_none()
    }

    /// Waits for an event or a timer. Returns the result of the write in flight if it completes.
    async fn wait(&self, writing: &mut Option<InFlightWrite>, timers: &Timers) -> Option<Result<(), JournalError>> {
        let seal = timers.seal.filter(|_| writing.is_none());
        let timer = async {
            match timers.tick.into_iter().chain(seal).min() {
                Some(due) => executor::sleep_until(due).await,
                None => pending().await,
            }
        };
        let mut timer = std::pin::pin!(timer.fuse());
        let written = std::future::poll_fn(|cx| match writing {
            Some(writing) => writing.done.as_mut().poll(cx),
            None => std::task::Poll::Pending,
        });
        futures_util::select_biased! {
            outcome = written.fuse() => Some(outcome),
            () = self.wake.notified().fuse() => None,
            () = timer => None,
        }
    }
}
