//! The authorization state that all cores of a process share: the policy, the counters and the limits of the audit log.

use auth::{Denial, LogLimit, Mode, Policy, Rights, Settings};
use base::metrics::Samples;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The target of the audit log's lines.
pub const AUDIT_TARGET: &str = "audit";

/// The settings and the current policy of a process.
#[derive(derive_more::Debug)]
#[debug("Authorizer({settings:?})")]
pub struct Authorizer {
    settings: Settings,
    /// Counts the replacements of the policy. Requests read only this.
    generation: AtomicU64,
    current: Mutex<Current>,
    denials: [AtomicU64; Denial::KINDS.len()],
    suppressed_lines: AtomicU64,
    denial_lines: Mutex<LogLimit>,
    change_lines: Mutex<LogLimit>,
}

#[derive(Default)]
struct Current {
    policy: Option<Policy>,
    /// The known users that have called under this policy.
    rights: BTreeMap<String, Arc<Rights>>,
}

base::metrics! {
    /// The metrics of a process with authorization.
    pub const AUTHORIZATION_METRICS("basalt_authorization_", []) = |authorizer: Authorizer| {
        Counter denials_total["reason"] "Denied calls and commands. In the mode `log` they were served." =
            Samples::labelled(
                Denial::KINDS.iter().zip(&authorizer.denials).map(|(kind, count)| ([kind], count.load(Ordering::Relaxed)))
            );
        Counter audit_suppressed_total "Lines that the audit log has omitted because a user caused too many." =
            authorizer.suppressed_lines.load(Ordering::Relaxed);
        Gauge policy_version "The version of the policy in force; 0 before its first change." =
            lock(&authorizer.current).policy.as_ref().map_or(0, |policy| policy.version);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Authorizer {
    /// Returns `None` if authorization is off. Until it has a policy, it admits only the users that `settings` name.
    pub fn new(settings: Settings) -> Option<Arc<Authorizer>> {
        (settings.mode != Mode::Off).then(|| {
            Arc::new(Authorizer {
                settings,
                generation: AtomicU64::new(0),
                current: Mutex::default(),
                denials: Default::default(),
                suppressed_lines: AtomicU64::new(0),
                denial_lines: Mutex::new(LogLimit::new(Duration::from_secs(1), 20)),
                // TiDB changes placement rules and labels with many of its DDL statements.
                change_lines: Mutex::new(LogLimit::new(Duration::from_millis(100), 1000)),
            })
        })
    }

    /// Returns the configured mode and names.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Replaces the policy by the value of its key in PD. An unreadable one may have revoked anything, so the
    /// authorizer then has none.
    pub fn load(&self, stored: Option<&[u8]>) {
        let policy = Policy::decode(stored)
            .inspect(|policy| tracing::info!(version = policy.version, "loaded the authorization policy"))
            .inspect_err(|error| tracing::error!(%error, "refusing all users but the configured ones"));
        self.replace(policy.ok());
    }

    /// Drops the policy. Users that the settings do not name are told to retry.
    pub fn unload(&self) {
        self.replace(None);
    }

    fn replace(&self, policy: Option<Policy>) {
        let mut current = lock(&self.current);
        let _freed_after_unlock = std::mem::replace(&mut *current, Current { policy, ..Current::default() });
        self.generation.fetch_add(1, Ordering::Relaxed);
        drop(current);
    }

    #[inline]
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    /// Returns the current generation, and the user's rights in it.
    pub(super) fn rights_of(&self, user: &str) -> (u64, Arc<Rights>) {
        let mut current = lock(&self.current);
        let rights = current.rights.get(user).cloned().unwrap_or_else(|| {
            let rights = Arc::new(Rights::resolve(user, &self.settings, current.policy.as_ref()));
            if rights.check_user().is_ok() {
                current.rights.insert(user.to_owned(), Arc::clone(&rights));
            }
            rights
        });
        (self.generation(), rights)
    }

    /// Counts a denial, or a change if there is none. If it may be logged, returns the user's suppressed lines.
    pub(super) fn record(&self, user: &str, denial: Option<Denial>) -> Option<u64> {
        if let Some(denial) = denial {
            self.denials[denial.kind()].fetch_add(1, Ordering::Relaxed);
        }
        let lines = if denial.is_some() { &self.denial_lines } else { &self.change_lines };
        let suppressed = lock(lines).admit(user, executor::now());
        self.suppressed_lines.fetch_add(u64::from(suppressed.is_none()), Ordering::Relaxed);
        suppressed
    }
}
