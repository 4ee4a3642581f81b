//! An administrator who starts a mirror, switches, tries and promotes its standby, and follows the commands' advice.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use backup::Progress as _;
use bytes::Bytes;
use mirror::{Error, Lost, Pair, Promotion, State, SwitchOptions, VerifyOptions};
use pd_client::{MirrorRecord, MirrorRole};
use proto::kvrpcpb::ApiVersion;

use super::commands::{Commands, PAUSE, below};
use super::log::SiteLog;
use super::{compare, site};
use crate::client::{CallResult, Client, KeyCodec};
use crate::sim::log_backup::remove_locks;
use crate::sim::txn::Bank;

const GC_HOLD: Duration = Duration::from_secs(3600);
/// How long a switch with a TiKV runs under load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
const RAW_KEY: &str = "mirror-counter";

/// One mirror between two sites.
pub(super) struct Operator {
    pub(super) sites: [usize; 2],
    /// The site whose nodes pose as TiKV.
    pub(super) tikv: Option<usize>,
    pub(super) commands: Commands,
    pub(super) bank: Rc<Bank>,
    pub(super) has_started: Cell<bool>,
    /// Whether the run's own clients have stopped, and the roles change.
    pub(super) changes_roles: Cell<bool>,
    /// Whether some switches have a log backup.
    pub(super) has_logs: bool,
    /// Whether clients may use the TiKV, which cannot refuse them, and how many do.
    pub(super) is_tikv_open: Cell<bool>,
    pub(super) tikv_clients: Cell<u64>,
    /// Whether faults are injected, and `run` is killed.
    pub(super) has_faults: Cell<bool>,
    /// Whether a write of another client may still arrive at the TiKV.
    pub(super) has_stray_write: Cell<bool>,
    /// Whether the clients rest, so that a TiKV catches up and its comparison ends.
    pub(super) is_quiet: Cell<bool>,
    /// The further rounds of `claims`. Each leaves keys that every later comparison reads.
    pub(super) rounds_left: Cell<u64>,
    pub(super) is_over: Cell<bool>,
    /// The value of a raw key, unless an earlier write of it may still arrive.
    pub(super) raw_value: RefCell<Option<Option<Bytes>>>,
}

impl Operator {
    pub(super) async fn start(&self) {
        let commands = &self.commands;
        commands.repeat(("start", self.sites), async |sides| mirror::start(sides, GC_HOLD, &[], commands).await).await;
        self.has_started.set(true);
    }

    /// Waits until the mirror has caught up with the present. Returns the primary and the standby.
    pub(super) async fn settle(&self) -> [usize; 2] {
        let (first, second) = (self.commands.connect(self.sites[0]).await, self.commands.connect(self.sites[1]).await);
        let mut goal = None;
        loop {
            executor::sleep(PAUSE).await;
            let Ok(pair) = Pair::read([&first, &second]).await else { continue };
            let State::Mirroring(primary) = pair.state else { continue };
            let [own, other] = [primary, 1 - primary].map(|side| &pair.records[side]);
            match goal {
                Some((epoch, ts)) if epoch == own.epoch => {
                    if own.role == MirrorRole::Primary && other.frontier >= ts && other.pending.is_empty() {
                        return [self.sites[primary], self.sites[1 - primary]];
                    }
                    self.commands.last_words.replace(format!("the standby stays below {ts}: {other:?}"));
                }
                _ => goal = pair.sides[primary].timestamp().await.ok().map(|ts| (own.epoch, ts)),
            }
        }
    }

    /// Takes `count` random steps, and then makes the first site the primary.
    pub(super) async fn change_roles(&self, count: u64) {
        for _ in 0..count {
            let roles = self.settle().await;
            executor::sleep(PAUSE * below(8) as u32).await;
            match below(7) {
                0 if self.tikv.is_none() => Box::pin(self.promote(roles)).await,
                1 if self.tikv != Some(roles[1]) => Box::pin(self.try_standby(roles)).await,
                2 if self.tikv.is_none() => Box::pin(self.abandon_switch(roles)).await,
                0..=2 if self.tikv == Some(self.sites[0]) && roles == self.sites => Box::pin(self.collect_tikv()).await,
                3 | 4 if self.has_logs && self.tikv.is_none() => Box::pin(self.switch_with_log(roles)).await,
                6 if self.tikv.is_none() => Box::pin(self.cancel_promotion(roles)).await,
                0..=2 | 6 if self.tikv == Some(roles[1]) => Box::pin(self.write_to_tikv(roles)).await,
                _ => Box::pin(self.switch(roles)).await,
            }
        }
        let roles = self.settle().await;
        if roles != self.sites {
            Box::pin(self.switch(roles)).await;
        }
    }

    fn switch_options(&self) -> SwitchOptions {
        let seconds = if self.tikv.is_some() { 20 } else { [2, 10][below(2) as usize] };
        SwitchOptions {
            timeout: Duration::from_secs(seconds),
            stopped_stores: Vec::new(),
            are_clients_stopped: true,
            has_no_range_deletes: true,
        }
    }

    /// Follows the commands' advice if a step with a TiKV takes long.
    pub(super) fn reduce_load_after(&self, began: base::Instant) {
        self.is_quiet.set(self.tikv.is_some() && executor::now().since(began) > LOAD_TIMEOUT);
    }

    async fn switch(&self, roles: [usize; 2]) {
        let commands = &self.commands;
        self.count_raw(roles[0]).await;
        self.close_tikv().await;
        self.bank.reopened();
        let began = executor::now();
        let switched = commands.repeat(("switch", roles), async |sides| {
            self.reduce_load_after(began);
            if self.tikv.is_some() && Pair::read(sides).await?.state == State::Mirroring(0) {
                let verify =
                    VerifyOptions { repairs: true, may_discard: true, valid_for: Some(Duration::from_secs(3600)) };
                mirror::verify(sides, (&commands.options, &verify), None, commands).await?;
            }
            mirror::switch(sides, &self.switch_options(), commands).await
        });
        let frontier = switched.await.frontier;
        self.is_quiet.set(false);
        match self.tikv {
            Some(_) => base::rare::reached("mirror switched with a TiKV"),
            None => base::rare::reached("mirror switched"),
        }
        tracing::info!(time = ?executor::now(), ?roles, frontier, "switched");
        self.bank.handed_over(roles[0], frontier);
        self.is_tikv_open.set(self.tikv == Some(roles[1]));
        self.count_raw(roles[1]).await;
    }

    /// Switches while one of the sites has a log backup, which must get the commits of both.
    async fn switch_with_log(&self, roles: [usize; 2]) {
        let log = SiteLog::new(roles[below(2) as usize]);
        if let Ok(after) = log.start().await {
            Box::pin(self.switch(roles)).await;
            executor::sleep(PAUSE * below(8) as u32).await;
            let (primary, mut until) = (self.commands.connect(roles[1]).await, None);
            while until.is_none() {
                until = primary.timestamp().await.ok();
            }
            let logged = log.keys(after, until.unwrap_or(after)).await;
            for receipt in self.bank.receipts_between(after, until.unwrap_or(after)) {
                assert!(logged.contains(&receipt), "the log lacks {receipt:?}");
                base::rare::reached("log backup through a mirror's switch");
            }
        }
        log.stop().await;
    }

    /// Runs the GC of a client that ignores the mirror's hold, right after some commits.
    async fn collect_tikv(&self) {
        let tikv = self.commands.connect(self.sites[0]).await;
        self.close_tikv().await;
        let client = Client::new(&site::endpoints(self.sites[0]));
        if let Ok(now) = tikv.timestamp().await
            && Box::pin(remove_locks(&tikv, now)).await.is_ok()
            && pd_client::GcHold::global(MirrorRecord::GC_BARRIER).release(&tikv.pd).await.is_ok()
            && client.pd.advance_safe_point(now).await.is_ok()
        {
            base::rare::reached("TiKV's GC ignores a mirror");
        }
        self.is_tikv_open.set(true);
    }

    pub(super) async fn close_tikv(&self) {
        self.is_tikv_open.set(false);
        while self.tikv_clients.get() > 0 {
            executor::sleep(PAUSE).await;
        }
    }

    /// Begins a switch and walks away. Either the fence ends by itself, or `run` finishes the switch.
    async fn abandon_switch(&self, roles: [usize; 2]) {
        let (commands, options) = (&self.commands, self.switch_options());
        self.bank.reopened();
        commands.attempt(("switch", roles), true, async |sides| mirror::switch(sides, &options, commands).await).await;
    }

    /// Begins a promotion, and takes it back unless it has finished.
    async fn cancel_promotion(&self, roles: [usize; 2]) {
        let (commands, promotion) = (&self.commands, Promotion { is_forced: below(2) == 0, ..Default::default() });
        self.bank.reopened();
        commands
            .attempt(("promote", roles), true, async |[_, side]| mirror::promote(side, &promotion, commands).await)
            .await;
        let mut first_revision = None;
        loop {
            let read = async |sides: [&mirror::Side; 2]| {
                Pair::read(sides).await.map(|pair| (pair.state, pair.records[1].revision))
            };
            match commands.repeat(("status", roles), read).await {
                (State::Diverged(0), _) => return Box::pin(self.promote(roles)).await,
                (State::Promoting(1), _) => {
                    let rewind = async |sides: [&mirror::Side; 2]| mirror::rewind(sides, (false, &[]), commands).await;
                    commands.attempt(("rewind", roles), below(2) == 0, rewind).await;
                }
                // The killed command's last request can no longer change the record.
                (State::Mirroring(0), revision) if *first_revision.get_or_insert(revision) != revision => return,
                _ => executor::sleep(PAUSE).await,
            }
        }
    }

    /// Promotes the TiKV while the mirror writes to it, and returns its frontier.
    pub(super) async fn promote_tikv(&self) -> u64 {
        let frontier = self.open_standby(self.sites, false).await;
        base::rare::reached("TiKV promoted under load");
        frontier
    }

    async fn try_standby(&self, roles: [usize; 2]) {
        let frontier = self.open_standby(roles, true).await;
        let commands = &self.commands;
        commands.repeat(("rewind", roles), async |sides| mirror::rewind(sides, (false, &[]), commands).await).await;
        base::rare::reached("mirror's trial rewound");
        self.bank.give_up(roles[1], frontier);
    }

    /// Promotes the standby beside a primary that keeps writing, and checks the export of that one's lost commits.
    async fn promote(&self, roles: [usize; 2]) {
        let (commands, reversed, frontier) =
            (&self.commands, [roles[1], roles[0]], self.open_standby(roles, false).await);
        let export = commands.repeat(("export", reversed), async |sides| {
            let mut keys = BTreeSet::new();
            let mut sink = |lost| {
                keys.extend(if let Lost::Change(change) = lost { Some(change.key) } else { None });
                Ok(())
            };
            match mirror::export(sides, (&commands.options, &[]), &mut sink).await {
                Err(Error::Refused(reason)) if reason.contains("--discard") => Ok(None),
                outcome => outcome.map(|_| Some(keys)),
            }
        });
        let exported = export.await;
        commands.repeat(("rewind", reversed), async |sides| mirror::rewind(sides, (true, &[]), commands).await).await;
        base::rare::reached("mirror's former primary rewound");
        for receipt in self.bank.give_up(roles[0], frontier) {
            assert!(exported.as_ref().is_none_or(|keys| keys.contains(&receipt)), "the export lacks {receipt:?}");
        }
    }

    /// Promotes the standby, lets the clients use it for a while, and returns its frontier.
    async fn open_standby(&self, roles: [usize; 2], is_trial: bool) -> u64 {
        let (commands, promotion) =
            (&self.commands, || Promotion { is_trial, is_forced: below(3) == 0, ..Default::default() });
        self.bank.reopened();
        let promoted =
            commands.repeat(("promote", roles), async |[_, side]| mirror::promote(side, &promotion(), commands).await);
        let frontier = promoted.await.frontier;
        tracing::info!(time = ?executor::now(), ?roles, is_trial, frontier, "promoted");
        executor::sleep(PAUSE * below(10) as u32).await;
        frontier
    }

    /// Checks that the primary has the last value of a raw key, and that a new one replaces it.
    async fn count_raw(&self, site: usize) {
        if self.commands.api != ApiVersion::V2 {
            return;
        }
        let (client, key) =
            (Client::new(&site::endpoints(site)).with_codec(KeyCodec::V2).expecting_refusals(), Bytes::from(RAW_KEY));
        let check = async || {
            let (found, expected) = (client.get(&key, None).await, self.raw_value.borrow().clone());
            if let (CallResult::Done(found), Some(expected)) = (found, expected) {
                assert_eq!(found, expected, "the raw key of site {site}");
            }
        };
        check().await;
        let value = Bytes::from(executor::now().0.to_string());
        let outcome = client.put(&key, &value).await;
        match (outcome.result, outcome.unknown_attempts) {
            (CallResult::Done(()), 0) => drop(self.raw_value.replace_with(|known| known.as_ref().map(|_| Some(value)))),
            (CallResult::Rejected(_), 0) => {}
            _ => drop(self.raw_value.take()),
        }
        check().await;
    }

    /// Removes the raw key, which the run's own workloads do not know.
    pub(super) async fn clean_up(&self) {
        let client = Client::new(&site::endpoints(self.sites[0])).with_codec(KeyCodec::V2).expecting_refusals();
        while self.commands.api == ApiVersion::V2 && client.delete(&RAW_KEY.into()).await.result != CallResult::Done(())
        {
            executor::sleep(PAUSE).await;
        }
    }

    /// Compares the idle sites once the mirror has caught up. Only what a TiKV's feed omits may need a repair.
    pub(super) async fn compare(&self) -> Result<(), String> {
        let (commands, roles) = (&self.commands, self.settle().await);
        let repairs = self.tikv == Some(roles[0]) || self.has_stray_write.get();
        let verify = VerifyOptions { repairs, may_discard: true, valid_for: None };
        let compare = async |sides: [&mirror::Side; 2]| {
            let compared = mirror::verify(sides, (&commands.options, &verify), None, commands).await?;
            if compared.repaired > 0 {
                base::rare::reached("mirror repairs what TiKV omits");
                self.settle().await;
            }
            let found = compare::first_difference(sides[0], sides[1]).await;
            Ok((compared, found.map_err(|error| Error::Refused(error.to_string()))?))
        };
        match commands.repeat(("verify", roles), compare).await {
            (compared, None) if compared.differing == 0 => Ok(()),
            (compared, key) => {
                self.wait_for_gaps(roles[0]).await;
                Err(format!("the sites {roles:?} differ at {key:?}; verify says {compared:?}"))
            }
        }
    }

    /// The frontier passes a change of which no client was told. It is reconciled only once its gap counts as closed.
    async fn wait_for_gaps(&self, primary: usize) {
        let side = self.commands.connect(primary).await;
        while !side.pd.mirror_record_and_gaps().await.is_ok_and(|(_, gaps)| gaps.iter().all(|gap| gap.closed_at > 0)) {
            self.commands.last_words.replace("a gap stays open".into());
            executor::sleep(PAUSE).await;
        }
    }

    pub(super) async fn stop(&self) {
        let commands = &self.commands;
        for side in [1, 0] {
            commands.repeat(("stop", self.sites), async |sides| mirror::stop(sides[side], commands).await).await;
        }
        commands.note("stopped");
        self.is_over.set(true);
    }
}
