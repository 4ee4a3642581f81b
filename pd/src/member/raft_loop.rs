//! A member's Raft loop.
//!
//! One journal write is in flight at a time. Meanwhile the loop handles messages and ticks, and changes accumulate.
//! They are proposed together when the write completes, so each write batches the changes made during the previous one.

use super::Member;
use crate::clock::lease_now;
use crate::metrics::add;
use crate::raft::{NodeError, Output, Write};
use crate::storage::JournalError;
use base::Instant;
use futures_util::FutureExt as _;
use proto::rpc::LocalFuture;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

/// After this time without a write the journal is sealed.
//RENAME REST_AFTER SEAL_AFTER
const REST_AFTER: Duration = Duration::from_millis(10);

/// The reason the Raft loop exits.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("this member was removed from its group")]
    Removed,
    #[error("this member has lost its data")]
    LostData,
}

/// The journal write in flight.
//RENAME Writing InFlightWrite
struct Writing {
    done: LocalFuture<Result<(), JournalError>>,
    /// True for a record or an image, false for a seal.
    //RENAME is_piece is_raft_write
    is_piece: bool,
}

/// The deadlines at which the loop wakes without an event.
//RENAME Pace Timers
struct Pace {
    /// The next tick; `None` for an idle single member.
    tick: Option<Instant>,
    //RENAME rest seal
    rest: Option<Instant>,
}

impl Member {
    /// Runs until [`Member::stop`] or a fatal error.
    pub(crate) async fn run(self: Rc<Self>) -> Result<(), RunError> {
        let outcome = self.drive().await;
        self.end_term();
        self.over.set(true);
        self.changed.raise();
        outcome
    }

    async fn drive(self: &Rc<Self>) -> Result<(), RunError> {
        if self.node.borrow().is_sole_voter() {
            // Campaign first, so that the first image includes the vote.
            self.node.borrow_mut().campaign();
        }
        let mut timers = Pace { tick: None, rest: None };
        let mut writing: Option<Writing> = None;
        loop {
            self.take_in(&mut timers, writing.is_none());
            let leader = self.node.borrow().leader();
            let outputs = self.node.borrow_mut().poll()?;
            self.carry_out(outputs);
            self.follow_roster();
            self.follow_term();
            self.follow_disk();
            if self.node.borrow().leader() != leader {
                self.changed.raise();
            }
            if writing.is_none() {
                writing = self.begin_write(&mut timers);
            }
            if writing.is_some() {
                timers.tick.get_or_insert_with(|| executor::now() + self.config.raft_tick);
            }
            let is_removed = {
                let node = self.node.borrow();
                node.is_out() && !node.has_write()
            };
            if self.lost_data.get() && writing.is_none() {
                return Err(RunError::LostData);
            }
            if is_removed && writing.is_none() {
                return Err(RunError::Removed);
            }
            if self.stopping.get() && writing.is_none() && self.has_settled() {
                return Ok(self.journal.rest().await?);
            }
            let written = self.wait(&mut writing, &timers).await;
            if let Some(outcome) = written {
                outcome?;
                if writing.take().is_some_and(|writing| writing.is_piece) {
                    self.node.borrow_mut().written();
                    timers.rest = Some(executor::now() + REST_AFTER);
                } else {
                    self.node.borrow_mut().sealed();
                }
            }
        }
    }

    /// Passes ticks, messages, snapshots and proposals to the node.
    //RENAME take_in feed_inputs
    fn take_in(&self, timers: &mut Pace, is_idle: bool) {
        let now = lease_now();
        let mut node = self.node.borrow_mut();
        if node.is_alone() && is_idle {
            timers.tick = None;
        } else if timers.tick.is_none_or(|due| executor::now() >= due) {
            node.tick(now);
            // Missed ticks are skipped, so that timeouts do not expire during a pause.
            timers.tick = Some(executor::now() + self.config.raft_tick);
            drop(node);
            self.promote_who_has_caught_up();
            node = self.node.borrow_mut();
        }
        if self.lines.told_removed() && !node.is_out() {
            node.was_removed();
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
            term.core.line.collect();
            while let Some((number, changes)) = term.core.line.next_proposal() {
                node.propose(number, changes);
                if self.config.faults.answer_before_commit {
                    term.core.line.committed(number);
                }
                if node.is_alone() {
                    break;
                }
            }
        } else if node.is_sole_voter() && !node.has_write() && node.leads().is_none() {
            node.campaign();
        }
    }

    //RENAME carry_out handle_outputs
    fn carry_out(&self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Send(message) => self.lines.send(&message),
                Output::Committed(number) => {
                    if let Some(term) = self.led_term() {
                        term.core.line.committed(number);
                    }
                }
                // The leader's state includes a change that will never commit, so it must be discarded.
                Output::Rejected(_) => {
                    self.end_term();
                    self.node.borrow_mut().step_back();
                }
                Output::Changed(number, outcome) => {
                    self.changes.borrow_mut().done(number, outcome);
                    self.changed.raise();
                }
                Output::NotChanged(number) => {
                    self.changes.borrow_mut().not_begun(number);
                    self.changed.raise();
                }
                Output::SnapshotWanted(to) => self.lines.send_snapshot(to, || self.node.borrow().snapshot()),
            }
        }
    }

    /// Returns the served term if it is still the node's term. Proposal numbers restart in each term.
    //RENAME led_term current_term
    fn led_term(&self) -> Option<Rc<super::Term>> {
        let term = self.term.borrow().clone()?;
        (self.node.borrow().term() == term.number).then_some(term)
    }

    /// Creates or drops the [`super::Term`] to match the node's leadership.
    //RENAME follow_term sync_term
    fn follow_term(self: &Rc<Self>) {
        let (leader_term, lease_state) = {
            let node = self.node.borrow();
            (node.leads(), node.right())
        };
        self.right.set(lease_state);
        let served_term = self.term.borrow().as_ref().map(|term| term.number);
        if served_term.is_some() && served_term != leader_term {
            self.end_term();
        }
        let has_term = self.term.borrow().is_some();
        if let Some(number) = leader_term
            && !has_term
            && !self.stopping.get()
            && lease_state.holds(lease_now())
        {
            self.begin_term(number);
            self.wake.notify();
        }
    }

    /// Logs and counts disk stalls.
    //RENAME follow_disk report_stalls
    fn follow_disk(&self) {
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

    //RENAME begin_write start_write
    fn begin_write(&self, timers: &mut Pace) -> Option<Writing> {
        let write = self.node.borrow_mut().begin_write(|len| self.journal.has_room(len));
        match write {
            Some(Write::Record(record)) => {
                add(&self.metrics.journal_records_total, 1);
                add(&self.metrics.journal_bytes_total, record.len() as u64);
                Some(Writing { done: self.journal.append(record), is_piece: true })
            }
            Some(Write::Image(image)) => {
                add(&self.metrics.journal_images_total, 1);
                Some(Writing { done: self.journal.replace(image), is_piece: true })
            }
            None if timers.rest.is_some_and(|due| executor::now() >= due) => {
                timers.rest = None;
                self.node.borrow_mut().begin_seal();
                Some(Writing { done: self.journal.rest(), is_piece: false })
            }
            None => None,
        }
    }

    /// Returns whether all of the leader's changes are committed. Always true on a follower.
    //RENAME has_settled is_drained
    fn has_settled(&self) -> bool {
        let is_empty = self.term.borrow().as_ref().is_none_or(|term| {
            term.core.line.collect();
            term.core.line.is_empty()
        });
        is_empty || self.node.borrow().leads().is_none()
    }

    /// Waits for an event or a timer. Returns the result of the write in flight if it completes.
    async fn wait(&self, writing: &mut Option<Writing>, timers: &Pace) -> Option<Result<(), JournalError>> {
        let seal = timers.rest.filter(|_| writing.is_none());
        let due = match (timers.tick, seal) {
            (Some(tick), Some(seal)) => Some(tick.min(seal)),
            (tick, seal) => tick.or(seal),
        };
        let mut timer = std::pin::pin!(
            async {
                match due {
                    Some(due) => executor::sleep_until(due).await,
                    None => pending().await,
                }
            }
            .fuse()
        );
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
