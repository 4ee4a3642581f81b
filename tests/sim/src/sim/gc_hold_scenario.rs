//! Tests the simulator itself: while the nodes drive GC, a service safe point must protect every transaction.

use std::rc::Rc;
use std::time::Duration;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::pd_group::PD_ENDPOINTS;
use super::txn::{GcDriver, TxnRun};

const DELAY: Duration = Duration::from_secs(5);

impl Cluster {
    /// PD refuses the first service safe point before the bootstrap, and the next attempt comes long after it.
    ///
    /// # Panics
    /// If a transaction runs before PD has accepted the safe point, or none runs afterwards.
    pub fn delay_first_gc_hold(mut self) {
        let txns = TxnRun::new(&mut self.prng, &self.plan, Some(GcDriver::Nodes), false);
        let (history, stop) = (self.history(), Rc::default());
        let gc_task = || txns.gc_task(PD_ENDPOINTS, &history, &stop).expect("the run has GC");
        self.start_pd();
        self.sim.spawn_on(self.client, gc_task());
        self.run_for(DELAY);
        assert!(txns.awaits_hold(), "a refused safe point counts as accepted");

        self.sim.kill(self.client);
        self.start_node(0);
        self.sim.spawn_on(self.client, txns.worker(0, PD_ENDPOINTS, &mut self.prng, &history, &stop));
        self.run_for(DELAY);
        assert_eq!(history.operations.get(), 0, "transactions ran without a safe point");

        self.sim.spawn_on(self.client, gc_task());
        assert!(self.sim.run_until(RECOVERY_LIMIT, || history.operations.get() > 0), "no transaction ran");
    }
}
