//! The user of a connection, with its rights, and its lines in the audit log.

use super::authorizer::{AUDIT_TARGET, Authorizer};
use auth::audit::{Action, Reader};
use auth::{Access, Change, Denial, Mode, Rights, Roles};
use base::Instant;
use bytes::Bytes;
use proto::rpc::{CallContext, Status};
use std::any::Any;
use std::cell::{Cell, Ref, RefCell};
use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::Rc;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

/// The metadata in which a node or a PD member names the user of a call that it forwards.
pub(crate) const USER_KEY: &str = "basalt-user-bin";
/// A longer name is no user's. It is cut after this many characters, to bound the audit log's lines.
const NAME_CHARS_MAX: usize = 128;
/// How often the audit log records an action that a connection repeats, and how many of those it remembers.
const REPETITION_INTERVAL: Duration = Duration::from_secs(60);
const REPETITIONS_MAX: usize = 16;

/// The client of a TLS connection, or the user for whom a node calls.
#[derive(Debug)]
pub struct Caller {
    name: String,
    peer: Option<SocketAddr>,
    authorizer: Option<Arc<Authorizer>>,
    /// The authorizer's generation that `rights` belong to.
    generation: Cell<Option<u64>>,
    rights: RefCell<Arc<Rights>>,
    reductions: Cell<u64>,
    /// The repeated actions that were logged lately.
    logged: RefCell<Vec<(Action, Instant)>>,
}

/// The error for a client whose call is denied.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// Names the user, the call and the reason.
    pub message: String,
    /// Whether the client should retry.
    pub is_temporary: bool,
}

impl From<Refusal> for Status {
    fn from(Refusal { message, is_temporary }: Refusal) -> Status {
        if is_temporary { Status::unavailable(message) } else { Status::permission_denied(message) }
    }
}

impl Caller {
    pub(crate) fn new(name: &str, peer: Option<SocketAddr>, authorizer: Option<Arc<Authorizer>>) -> Rc<Caller> {
        let name = name.chars().take(NAME_CHARS_MAX).collect();
        Rc::new(Caller {
            name,
            peer,
            authorizer,
            generation: Cell::new(None),
            rights: RefCell::default(),
            reductions: Cell::new(0),
            logged: RefCell::default(),
        })
    }

    /// Returns the caller of a call that arrived over TLS.
    pub fn of(cx: &CallContext) -> Option<Rc<Caller>> {
        cx.caller.clone()?.downcast().ok()
    }

    /// Returns the caller if it is subject to checks: authorization is on, and it is not a node.
    pub fn restricted(cx: &CallContext) -> Option<Rc<Caller>> {
        Caller::of(cx).filter(|caller| caller.is_checked() && !caller.rights().has(Roles::NODE))
    }

    /// Returns the name of the user.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether authorization is on.
    pub fn is_checked(&self) -> bool {
        self.authorizer.is_some()
    }

    pub(crate) fn erased(self: Rc<Self>) -> Rc<dyn Any> {
        self
    }

    /// Returns the user that a node has named in the call's metadata. Other callers speak only for themselves.
    pub(super) fn delegator(&self, cx: &CallContext) -> Option<Rc<Caller>> {
        let name = cx.metadata.get(USER_KEY).filter(|_| self.rights().has(Roles::NODE))?;
        Some(Caller::new(&String::from_utf8_lossy(name), self.peer, self.authorizer.clone()))
    }

    /// Makes the call with the context `cx` one of this user.
    pub fn delegate(&self, cx: &mut CallContext) {
        cx.metadata.push(USER_KEY, self.name.as_bytes());
    }

    /// Returns whether denied calls are refused.
    pub fn is_enforced(&self) -> bool {
        self.authorizer.as_ref().is_some_and(|authorizer| authorizer.settings().mode == Mode::Enforce)
    }

    /// Returns the rights under the current policy. Do not hold them across an await, or a second call.
    #[inline]
    pub fn rights(&self) -> Ref<'_, Arc<Rights>> {
        if let Some(authorizer) = &self.authorizer
            && self.generation.get() != Some(authorizer.generation())
        {
            self.refresh(authorizer);
        }
        self.rights.borrow()
    }

    /// Returns how often [`Caller::rights`] has returned less than before, however briefly the user had the right.
    pub(super) fn reductions(&self) -> u64 {
        self.reductions.get()
    }

    #[cold]
    fn refresh(&self, authorizer: &Authorizer) {
        // Another core may replace the policy at any time, also while a check on this one holds the rights.
        if let Ok(mut held) = self.rights.try_borrow_mut() {
            let (generation, rights) = authorizer.rights_of(&self.name);
            self.reductions.update(|count| count + u64::from(!rights.includes(&held)));
            *held = rights;
            self.generation.set(Some(generation));
        }
    }

    /// Runs a check of the user's rights, and treats its denial as [`Caller::deny`] does.
    pub fn check(&self, call: &dyn Display, check: impl FnOnce(&Rights) -> Result<(), Denial>) -> Result<(), Refusal> {
        let outcome = check(&self.rights());
        outcome.or_else(|denial| self.deny(call, denial))
    }

    /// Records a denial, and fails unless the mode only logs.
    #[cold]
    pub fn deny(&self, call: &dyn Display, denial: Denial) -> Result<(), Refusal> {
        if self.is_enforced() || denial == Denial::Facts {
            return Err(self.refuse(call, denial));
        }
        self.log_denial(call, denial, "served a call that the policy denies");
        Ok(())
    }

    /// Records a denial that holds in every mode.
    #[cold]
    pub fn refuse(&self, call: &dyn Display, denial: Denial) -> Refusal {
        self.log_denial(call, denial, "refused a call");
        let message = format!("permission denied: user {:?}, {call}: {denial}", self.name);
        Refusal { message, is_temporary: denial == Denial::NoPolicy }
    }

    fn log_denial(&self, call: &dyn Display, denial: Denial, message: &str) {
        if let Some(suppressed) = self.record(Some(denial)) {
            let (user, peer, call) = (&*self.name, self.address(), call.to_string());
            let reason = denial.to_string();
            tracing::warn!(target: AUDIT_TARGET, user, peer, call, reason, suppressed, "{message}");
        }
    }

    /// Records that the user has asked for an administrative change. Nodes are exempt.
    pub fn log_change(&self, call: &dyn Display) {
        if !self.rights().has(Roles::NODE)
            && let Some(suppressed) = self.record(None)
        {
            let (user, peer, call) = (&*self.name, self.address(), call.to_string());
            tracing::info!(target: AUDIT_TARGET, user, peer, call, suppressed, "admitted an administrative call");
        }
    }

    /// Records the actions of an admitted request. Nodes are exempt.
    pub(super) fn log_actions(&self, call: &dyn Display, read: Reader, request: &Bytes) {
        if self.rights().has(Roles::NODE) {
            return;
        }
        let (mut logged, now) = (self.logged.borrow_mut(), executor::now());
        logged.retain(|(_, at)| now.since(*at) < REPETITION_INTERVAL);
        for new in read(request.clone()) {
            if !logged.iter().any(|(known, _)| *known == new)
                && let Some(suppressed) = self.record(None)
            {
                let (user, peer, call) = (&*self.name, self.address(), call.to_string());
                let (action, subject) = (new.name, &*new.subject);
                tracing::info!(
                    target: AUDIT_TARGET,
                    user, peer, call, action, subject, suppressed, "admitted an administrative call"
                );
                if new.is_repeated && logged.len() < REPETITIONS_MAX {
                    logged.push((new, now));
                }
            }
        }
    }

    /// Records a change of the policy. These lines are never suppressed.
    pub fn log_policy_change(&self, change: &Change, version: u64) {
        let (change, subject, roles, grant) = match change {
            Change::AddUser { user, roles } => ("add-user", Some(user), &roles[..], None),
            Change::RemoveUser { user } => ("remove-user", Some(user), &[][..], None),
            Change::UnassignRoles { user, roles } => ("unassign-roles", Some(user), &roles[..], None),
            Change::Grant { role, access, keyspace, prefix } => {
                let change = if *access == Access::Read { "grant-read" } else { "grant-readwrite" };
                (change, None, from_ref(role), Some((keyspace, prefix)))
            }
            Change::Revoke { role, keyspace, prefix } => ("revoke", None, from_ref(role), Some((keyspace, prefix))),
            Change::RemoveRole { role } => ("remove-role", None, from_ref(role), None),
            Change::Import { .. } => ("import", None, &[][..], None),
        };
        let (user, peer, subject) = (&*self.name, self.address(), subject.map(String::as_str));
        let roles = (!roles.is_empty()).then(|| roles.join(","));
        let keyspace = grant.and_then(|(keyspace, _)| keyspace.as_deref());
        // Log redaction hides a field of this name.
        let prefix = grant.map(|(_, prefix)| prefix.iter().map(|byte| format!("{byte:02X}")).collect::<String>());
        tracing::info!(
            target: AUDIT_TARGET,
            user, peer, change, subject, roles, keyspace, prefix, version, "changed the authorization policy"
        );
    }

    fn record(&self, denial: Option<Denial>) -> Option<u64> {
        self.authorizer.as_ref()?.record(&self.name, denial)
    }

    fn address(&self) -> String {
        self.peer.map(|peer| peer.to_string()).unwrap_or_default()
    }
}
