//! A mirror in a mixed run.
//!
//! ```text
//!  beside all workloads and faults: start, copy, follow ─▶ compare ─▶ under more faults: switches, trials, promotions
//!    ─▶ compare, audit ─▶ stop ─▶ the run's own checks, on a cluster that has been a standby
//! ```
//!
//! In one run of four, the standby's nodes pose as TiKV. That site is afterwards mirrored to a third.

mod claims;
mod commands;
mod compare;
mod foreign;
mod log;
mod operator;
mod r_keys;
mod site;
mod slow_standby;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use executor::sim::{Link, SimNode};
use proto::kvrpcpb::ApiVersion;

use super::cluster::RECOVERY_LIMIT;
use super::txn::{Bank, Teller};
use super::workload::{Blocked, History};
use super::{Cluster, Fault, Feature, invariants};
use commands::{Commands, PAUSE, below};
use operator::Operator;
pub use r_keys::{follow_a_tikv_that_cannot_split, follow_a_tikv_under_writes_of_r_keys};
use site::Site;
pub use slow_standby::copy_to_a_slow_standby;

const LIMIT: Duration = Duration::from_secs(400);
/// The most faults during the changes of roles.
const FAULTS_MAX: u64 = 5;
/// The rounds of `claims` before the changes of roles, and during them.
const ROUNDS: u64 = 6;
/// How often the sites may differ while a dropped table's rows come back.
const COMPARISONS_MAX: u32 = 5;
/// With a smaller window, a long link would take longer than a call's timeout for a list of regions with long bounds.
const FAR_WINDOW_BYTES_MIN: usize = 16 << 10;

/// The bank's clients.
struct Clients {
    may_run: Cell<bool>,
    busy: Cell<u64>,
}

/// The further sites of a run, and the current mirror.
pub(super) struct MirrorRun {
    prng: Prng,
    /// The machine of the commands.
    machine: SimNode,
    sites: Vec<Site>,
    history: Rc<History>,
    operator: Rc<Operator>,
    clients: Rc<Clients>,
}

impl MirrorRun {
    /// Begins a fault on a further site, or on the link to it.
    pub(super) fn inject(&mut self, cluster: &Cluster) {
        let site = &self.sites[self.prng.below(self.sites.len() as u64) as usize];
        assert!(
            self.sites.iter().all(|site| site.is_running(&cluster.sim)),
            "a process of a site has exited by itself"
        );
        match self.prng.below(6) {
            0 => site.machines().for_each(|machine| cluster.sim.partition(self.machine, machine)),
            1 => cluster.partition_from_pd(self.machine),
            2 => cluster.sim.partition(self.machine, cluster.nodes[self.prng.below(3) as usize].sim),
            _ => site.inject(&cluster.sim, self.machine, &mut self.prng),
        }
    }

    /// Ends that fault, apart from partitions.
    pub(super) fn heal(&mut self, cluster: &Cluster) {
        self.sites.iter().for_each(|site| site.heal(&cluster.sim, &mut self.prng));
    }

    fn make_links_reliable(&self, cluster: &Cluster) {
        let is_far = cluster.seed % 2 == 1 && cluster.window_bytes >= FAR_WINDOW_BYTES_MIN;
        let (sim, far) = (&cluster.sim, Duration::from_millis(u64::from(is_far) * 30));
        let link =
            |latency| Link { latency: latency + Duration::from_micros(100), jitter: latency / 20, reset_rate: 0.0 };
        let own = cluster.pd.iter().map(|pd| pd.sim).chain(cluster.nodes.iter().map(|node| node.sim));
        own.for_each(|machine| sim.set_link(self.machine, machine, link(Duration::ZERO)));
        for site in &self.sites {
            for machine in site.machines() {
                let near = site.machines().filter(|other| *other != machine).chain([cluster.client]);
                near.for_each(|other| sim.set_link(machine, other, link(Duration::ZERO)));
                sim.set_link(self.machine, machine, link(far));
            }
        }
    }

    /// Starts the processes and the clients of the current mirror.
    fn begin(&mut self, cluster: &Cluster) {
        let (sim, operator, delay) = (&cluster.sim, self.operator.clone(), PAUSE * self.prng.below(15) as u32);
        sim.spawn_on(self.machine, async move {
            executor::sleep(delay).await;
            operator.start().await;
        });
        let [first, second] = self.operator.sites;
        for sites in [[first, second], [second, first]].into_iter().take(1 + usize::from(self.prng.one_in(4))) {
            let operator = self.operator.clone();
            sim.spawn_on(self.machine, async move {
                operator.commands.keep_running(sites, &operator.has_faults, &operator.is_over).await;
            });
        }
        for site in self.operator.sites {
            let tellers: [Teller; 3] =
                self.operator.bank.tellers((site, &site::endpoints(site)), &self.history, &mut self.prng);
            for (number, teller) in tellers.into_iter().enumerate() {
                let shared = (self.operator.clone(), self.clients.clone(), self.history.clone());
                let other = first + second - site;
                let [reader] =
                    self.operator.bank.tellers((other, &site::endpoints(other)), &self.history, &mut self.prng);
                sim.spawn_on(cluster.client, serve([teller, reader], ([site, other], number), shared));
            }
        }
    }

    /// Starts an operator's step, and returns where its result will be.
    fn spawn<T: 'static>(
        &self,
        cluster: &Cluster,
        step: impl AsyncFnOnce(&Operator) -> T + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let (operator, result) = (self.operator.clone(), Rc::<RefCell<Option<T>>>::default());
        let slot = result.clone();
        cluster.sim.spawn_on(self.machine, async move { drop(slot.replace(Some(Box::pin(step(&operator)).await))) });
        result
    }

    fn wait<T>(&self, cluster: &Cluster, goal: &str, result: &RefCell<Option<T>>) -> T {
        cluster.sim.run_until(LIMIT, || result.borrow().is_some());
        cluster.check_invariants();
        let words = self.operator.commands.last_words.borrow();
        result.take().unwrap_or_else(|| panic!("the mirror does not {goal}: {words}"))
    }

    /// Stops the clients, and checks that the sites are equal.
    fn compare(&self, cluster: &Cluster) {
        self.clients.may_run.set(false);
        assert!(cluster.sim.run_until(LIMIT, || self.clients.busy.get() == 0), "the bank's clients hang");
        for attempt in 1.. {
            cluster.txns.iter().for_each(|txns| cluster.block_on(RECOVERY_LIMIT, txns.destroy_dropped_tables()));
            match self.wait(cluster, "catch up", &self.spawn(cluster, async |operator| operator.compare().await)) {
                Ok(()) => return,
                Err(difference) => assert!(attempt < COMPARISONS_MAX, "{difference}"),
            }
            cluster.run_for(Duration::from_secs(5));
        }
    }

    /// Changes the roles under faults, checks all data, and stops the mirror.
    fn finish(&mut self, cluster: &mut Cluster, faults: &[Fault]) {
        self.operator.has_faults.set(false);
        self.make_links_reliable(cluster);
        self.compare(cluster);
        self.clients.may_run.set(true);
        self.operator.has_faults.set(true);
        self.operator.changes_roles.set(true);
        self.operator.rounds_left.set(ROUNDS);
        let count = self.prng.range(1, 5);
        let changed = self.spawn(cluster, async move |operator| operator.change_roles(count).await);
        for _ in 0..self.prng.below(FAULTS_MAX + 1) {
            cluster.run_for(Duration::from_millis(self.prng.below(4000)));
            if changed.borrow().is_none() {
                self.inject_round(cluster, faults);
            }
        }
        self.operator.has_faults.set(false);
        // Each step has the limit, since one with a TiKV takes several comparisons of all data.
        cluster.sim.run_until(LIMIT * count as u32, || changed.borrow().is_some());
        self.wait(cluster, "change its roles", &changed);
        self.wait(cluster, "clean up", &self.spawn(cluster, async |operator| operator.clean_up().await));
        self.compare(cluster);
        let site = self.operator.sites[0];
        let [teller] = self.operator.bank.tellers((site, &site::endpoints(site)), &self.history, &mut self.prng);
        cluster.block_on(LIMIT, async move {
            while !teller.audit(true).await {
                teller.pause().await;
            }
        });
        let frontier = (self.operator.tikv == Some(self.operator.sites[1]) && self.prng.one_in(2)).then(|| {
            self.clients.may_run.set(true);
            cluster.run_for(Duration::from_millis(self.prng.below(3000)));
            self.wait(cluster, "promote a TiKV", &self.spawn(cluster, async |operator| operator.promote_tikv().await))
        });
        self.wait(cluster, "stop", &self.spawn(cluster, async |operator| operator.stop().await));
        assert!(cluster.sim.run_until(LIMIT, || self.clients.busy.get() == 0), "the bank's clients hang");
        // The next mirror audits that site.
        frontier.inspect(|frontier| drop(self.operator.bank.give_up(site, *frontier)));
    }

    fn inject_round(&mut self, cluster: &mut Cluster, faults: &[Fault]) {
        match self.prng.pick(faults).filter(|_| self.operator.sites[0] == 0 && self.prng.one_in(2)) {
            Some(fault) => {
                let index = cluster.draw_node();
                tracing::info!(time = ?cluster.sim.now(), ?fault, index, "a fault begins");
                cluster.inject(*fault, index);
            }
            None => {
                self.inject(cluster);
                cluster.run_for(Duration::from_millis(self.prng.below(5000)));
                self.heal(cluster);
            }
        }
        cluster.heal();
    }
}

/// Runs one client of the bank. The first client of each site reads, and the others write. `reader` uses the other
/// site.
async fn serve(
    [teller, reader]: [Teller; 2],
    (sites @ [site, _], number): ([usize; 2], usize),
    (operator, clients, history): (Rc<Operator>, Rc<Clients>, Rc<History>),
) {
    let is_tikv = operator.tikv == Some(site);
    while !operator.is_over.get() {
        teller.pause().await;
        // Any site is open before the start, and a TiKV always.
        let is_open = if is_tikv { operator.is_tikv_open.get() } else { operator.has_started.get() };
        if !is_open
            || operator.is_over.get()
            || operator.is_quiet.get()
            || !clients.may_run.get()
            || history.blocked.get() != Blocked::Nothing
        {
            continue;
        }
        let count = |change: fn(u64) -> u64| {
            clients.busy.update(change);
            operator.tikv_clients.update(|count| if is_tikv { change(count) } else { count });
        };
        count(|count| count + 1);
        // The run's own clients expect nobody else to close their regions, or to restore.
        let may = |feature| history.plan.has(feature) && (site != 0 || operator.changes_roles.get());
        match below(16) {
            _ if number == 0 => {
                if teller.audit(false).await && site != 0 {
                    base::rare::reached("bank audited on a mirror's second site");
                }
            }
            0 | 1 => teller.scribble("m").await,
            // Under API V1, TiKV's feed drops these keys.
            2 | 3 if operator.commands.api == ApiVersion::V1 => teller.scribble("r").await,
            4 => teller.rewrite("m").await,
            5 if may(Feature::Imports) => Box::pin(teller.import("m", None)).await,
            6 if may(Feature::Backups) && number == 2 => Box::pin(teller.restore(&site::endpoints(site))).await,
            6 | 7 if may(Feature::Flashback) && number == 1 => Box::pin(teller.flash_back("m")).await,
            8..=11 if number == 1 => {
                let _hold = history.gc_holds.hold();
                Box::pin(claims::check(&operator, (sites, [&teller, &reader]), may)).await;
            }
            _ => Box::pin(teller.transfer()).await,
        }
        count(|count| count - 1);
    }
}

fn operator(
    cluster: &Cluster,
    sites: [usize; 2],
    (tikv, bank): (Option<usize>, Rc<Bank>),
    prng: &mut Prng,
) -> Rc<Operator> {
    let api = if cluster.plan.has(Feature::ApiV2) { ApiVersion::V2 } else { ApiVersion::V1 };
    Rc::new(Operator {
        sites,
        tikv,
        commands: Commands::new(api, prng),
        bank,
        has_started: Cell::new(false),
        changes_roles: Cell::new(false),
        has_logs: cluster.plan.has(Feature::LogBackup),
        is_tikv_open: Cell::new(tikv == Some(sites[0])),
        tikv_clients: Cell::new(0),
        has_faults: Cell::new(true),
        has_stray_write: Cell::new(false),
        is_quiet: Cell::new(false),
        rounds_left: Cell::new(ROUNDS),
        is_over: Cell::new(false),
        raw_value: RefCell::new(Some(None)),
    })
}

impl Cluster {
    /// Starts a second site, and a mirror to it. It has its own PRNG, so that it does not change the seed's faults.
    pub(super) fn start_mirror(&self, history: &Rc<History>) -> MirrorRun {
        let mut prng = Prng::new(base::hash::fold(self.seed, 0x3144));
        let tikv = prng.one_in(4).then_some(1);
        let mut run = MirrorRun {
            machine: self.sim.add_node("mirror", [10, 9, 0, 1].into()),
            sites: vec![Site::start(self, 1, tikv.is_some(), &mut prng)],
            history: history.clone(),
            operator: operator(self, [0, 1], (tikv, Rc::default()), &mut prng),
            clients: Rc::new(Clients { may_run: Cell::new(true), busy: Cell::new(0) }),
            prng,
        };
        run.begin(self);
        run
    }

    /// Call it once the run's other clients have stopped. The cluster is then independent again.
    pub(super) fn finish_mirror(&mut self, mut run: MirrorRun, rounds: &[Option<Fault>]) {
        // A corrupt log needs an administrator of its own.
        let faults: Vec<Fault> =
            rounds.iter().flatten().copied().filter(|fault| *fault != Fault::LogCorruption).collect();
        run.finish(self, &faults);
        if run.operator.tikv.is_some() {
            run.operator.bank.reopened();
            let third = Site::start(self, 2, false, &mut run.prng);
            run.sites.push(third);
            run.operator = operator(self, [1, 2], (Some(1), run.operator.bank.clone()), &mut run.prng);
            run.clients.may_run.set(true);
            run.begin(self);
            self.run_for(Duration::from_millis(run.prng.below(3000)));
            run.inject_round(self, &[]);
            run.finish(self, &[]);
        }
        for site in &run.sites {
            assert!(site.is_running(&self.sim), "a process of a site has exited by itself");
            self.run_until_ok(LIMIT, |_| invariants::compare(&site.views().ok_or("a node of a site does not serve")?));
            site.kill(&self.sim);
        }
    }
}
