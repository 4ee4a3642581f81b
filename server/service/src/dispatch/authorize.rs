//! Authorizes a region command on its connection's core, before it is routed or grouped.

use std::rc::Rc;
use std::sync::Arc;

use auth::{Admission, Command, Denial, Rule};
use bytes::Bytes;
use executor::Class;
use mvcc::txn::TimeStamp;
use net::{Caller, Refusal};
use proto::rpc::Status;
use proto::shallow::tag;
use shard::{ApiMode, RequestTimes};

use super::refusal;
use super::router::parse_header;
use crate::TikvService;
use crate::types::command;

/// The keys of a larger request are checked in the blocking pool.
const CHECKED_ON_CORE_MAX: usize = 256 << 10;

/// A command of a user who is subject to authorization.
pub(super) struct Call<'a> {
    pub(super) service: &'a Rc<TikvService>,
    pub(super) caller: &'a Caller,
    pub(super) tag: u32,
    pub(super) body: &'a Bytes,
    pub(super) times: RequestTimes,
}

pub(super) enum Verdict {
    Allowed,
    Refused(Refusal),
    /// The decision has to wait. [`Call::check_and_serve`] makes it.
    Deferred(&'static Command),
}

impl Call<'_> {
    /// Decides without waiting, if that is possible.
    #[inline]
    pub(super) fn check(&self, rule: Option<Rule>) -> Verdict {
        let outcome = match rule {
            Some(Rule::Command(rule)) if self.body.len() > CHECKED_ON_CORE_MAX => return Verdict::Deferred(rule),
            Some(Rule::Command(rule)) => match rule.check(&self.caller.rights(), self.has_keyspaces(), self.body) {
                Ok(admission) if admission.needs_supervision || !self.is_confirmed(admission) => {
                    return Verdict::Deferred(rule);
                }
                outcome => outcome.map(drop),
            },
            Some(rule) => self.check_role(rule),
            None => Err(Denial::NoRule),
        };
        outcome.or_else(|denial| self.deny(denial)).map_or_else(Verdict::Refused, |()| Verdict::Allowed)
    }

    fn check_role(&self, rule: Rule) -> Result<(), Denial> {
        rule.check_call(&self.caller.rights())?;
        rule.check_message(&self.caller.rights(), self.body)?;
        if rule.is_change() {
            self.caller.log_change(&self.name());
        }
        Ok(())
    }

    fn has_keyspaces(&self) -> bool {
        self.service.host.node.api == ApiMode::V2
    }

    fn is_confirmed(&self, admission: Admission) -> bool {
        let (clock, ts) = (&self.service.concurrency.clock, TimeStamp(admission.timestamp));
        // A check that only logs must not make ordinary requests depend on PD.
        ts <= clock.newest() || (!self.caller.is_enforced() && clock.seems_reached(ts))
    }

    /// Returns whether PD has reached `ts`. After an error, the client should retry.
    async fn await_timestamp(&self, ts: TimeStamp) -> Result<bool, String> {
        let (clock, host) = (&self.service.concurrency.clock, &self.service.host);
        match clock.wait_for(host, ts).await {
            // The drift of another caller may have pushed an async commit this far. It is decided, and must finish.
            Ok(false) if matches!(self.tag, tag::COMMIT | tag::RESOLVE_LOCK) && clock.is_plausible(ts) => {
                Err("PD has yet to reach the commit timestamp".into())
            }
            Err(reason) if self.caller.is_enforced() => {
                clock.report_unconfirmed(host, parse_header(self.body).await.unwrap_or_default().region, ts);
                Err(reason)
            }
            outcome => outcome,
        }
    }

    /// Returns the response to a command whose verdict was deferred.
    pub(super) async fn check_and_serve(&self, rule: &'static Command) -> Result<Bytes, Status> {
        let (rights, body) = (Arc::clone(&self.caller.rights()), self.body.clone());
        let has_keyspaces = self.has_keyspaces();
        let checked = if body.len() > CHECKED_ON_CORE_MAX {
            let rights = Arc::clone(&rights);
            executor::blocking(Class::Foreground, move || rule.check(&rights, has_keyspaces, &body)).await
        } else {
            rule.check(&rights, has_keyspaces, &body)
        };
        let checked = match checked {
            Ok(admission) if !self.is_confirmed(admission) => {
                match self.await_timestamp(TimeStamp(admission.timestamp)).await {
                    Ok(is_reached) => Denial::Timestamp.unless(is_reached).map(|()| admission),
                    Err(_) if !self.caller.is_enforced() => Ok(admission),
                    Err(reason) => return Ok(refusal::busy(self.tag, format!("timestamps: {reason}"))),
                }
            }
            checked => checked,
        };
        match checked.or_else(|denial| self.deny(denial).map(|()| Admission::default())) {
            Err(reason) => refusal::response(self.tag, reason),
            Ok(admission) if admission.needs_supervision && self.caller.is_enforced() => {
                Box::pin(self.supervise(&rights)).await
            }
            Ok(_) => self.serve(self.tag, self.body.clone()).await,
        }
    }

    /// Serves a request without further checks.
    pub(super) async fn serve(&self, tag: u32, body: Bytes) -> Result<Bytes, Status> {
        let RequestTimes { arrived, deadline, origin, .. } = self.times;
        let origin = if tag == self.tag { origin } else { origin.nested() };
        Box::pin(self.service.call(tag, body, arrived, deadline, origin)).await
    }

    pub(super) fn name(&self) -> &'static str {
        let name = Some(command::name(self.tag)).filter(|name| !name.is_empty());
        name.or(tag::name(self.tag)).unwrap_or("an unknown batch command")
    }

    fn deny(&self, denial: Denial) -> Result<(), Refusal> {
        self.caller.deny(&self.name(), denial)
    }
}
