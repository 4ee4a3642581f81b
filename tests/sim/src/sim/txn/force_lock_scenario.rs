//! A ForceLock request that waits behind a shared lock, and is granted while the Raft log is slow.

use std::rc::Rc;
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use proto::command::RegionCommand;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::prewrite_request::PessimisticAction;

use super::requests::{RpcFaults, TxnClient};
use super::scenarios::{commit, one_pc_prewrite};
use crate::sim::cluster::{Cluster, RECOVERY_LIMIT};
use crate::sim::pd_group::PD_ENDPOINTS;

/// The time of each disk operation: far above a round trip, and below the lock's wait.
const LOG_DELAY: Duration = Duration::from_millis(100);
const KEY: Bytes = Bytes::from_static(b"story-locked");

/// Where a pessimistic lock is when it is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granted {
    /// In the leader's memory.
    InMemory,
    /// In a proposal, as when the memory for locks is full or the region has just split.
    Proposed,
    /// In the engine (`pessimistic-txn.pipelined = false`).
    Applied,
}

/// What happens right after the grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterGrant {
    /// Another transaction asks for the lock.
    Rival,
    /// The leadership is transferred.
    Transfer,
    /// The leader's machine fails.
    LeaderLost,
}

fn lock(op: kv::Op, start_ts: u64, wait_timeout: i64) -> kv::PessimisticLockRequest {
    kv::PessimisticLockRequest {
        mutations: vec![kv::Mutation { op: op.into(), key: KEY, ..Default::default() }],
        primary_lock: if op == kv::Op::PessimisticLock { KEY } else { "story-primary".into() },
        start_version: start_ts,
        for_update_ts: start_ts,
        lock_ttl: 600_000,
        wait_timeout,
        ..Default::default()
    }
}

impl Cluster {
    /// Returns whether a lock scan sees the lock right after its grant, and whether its holder still has it after `event`.
    ///
    /// # Panics
    /// If two transactions get the lock, or the holder commits over another transaction's write.
    pub fn force_lock_behind_shared_lock(mut self, granted: Granted, event: AfterGrant) -> (bool, bool) {
        for config in self.nodes.iter_mut().map(|node| &mut node.config.shard.pessimistic) {
            (config.in_memory, config.pipelined) = (granted == Granted::InMemory, granted != Granted::Applied);
            config.wait_max = RECOVERY_LIMIT;
        }
        self.start_scenario();
        let client = TxnClient::new(PD_ENDPOINTS, self.seed, RpcFaults::default(), &Rc::default());
        let [sharer, holder] = [(); 2].map(|()| self.timestamp(&client));
        assert_eq!(self.ask(&client, lock(kv::Op::SharedPessimisticLock, sharer, -1)).errors, []);
        // The first exclusive request only closes the shared lock to new holders.
        assert_ne!(self.ask(&client, lock(kv::Op::PessimisticLock, holder, -1)).errors, []);
        let wake_up_mode = kv::PessimisticLockWakeUpMode::WakeUpModeForceLock.into();
        let request = kv::PessimisticLockRequest { wake_up_mode, ..lock(kv::Op::PessimisticLock, holder, 10_000) };
        let waiter = self.send(&client, &KEY, request);
        self.sim.run_for(LOG_DELAY);
        assert!(waiter.borrow().is_none(), "seed {}: the request did not wait: {waiter:?}", self.seed);

        let leader = self.must_get_leader();
        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(LOG_DELAY));
        let (start_version, keys) = (sharer, vec![KEY]);
        let rollback = kv::PessimisticRollbackRequest { start_version, for_update_ts: sharer, keys, context: None };
        self.send(&client, &KEY, rollback);
        assert!(self.sim.run_until(RECOVERY_LIMIT, || waiter.borrow().is_some()), "seed {}", self.seed);
        assert!(matches!(&*waiter.borrow(), Some(Ok(response)) if response.errors.is_empty()), "{waiter:?}");
        let is_seen_at_once = self.lock_holders(&client) == [holder];

        if event == AfterGrant::Rival {
            let refused = self.ask(&client, lock(kv::Op::PessimisticLock, self.timestamp(&client), -1)).errors;
            let blocker = refused.first().and_then(|error| error.locked.as_ref()).map(|lock| lock.lock_version);
            assert_eq!(blocker, Some(holder), "seed {}: {refused:?}", self.seed);
        } else if event == AfterGrant::LeaderLost {
            self.kill(leader.node);
        }
        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::ZERO));
        if event == AfterGrant::Transfer {
            self.change_leader();
        }
        self.sim.run_for(10 * LOG_DELAY);
        let is_kept = self.lock_holders(&client) == [holder];
        self.finish_holder(&client, holder, is_kept);
        (is_seen_at_once, is_kept)
    }

    /// A holder that has its lock commits. One that has lost it fails, once another transaction has written the key.
    fn finish_holder(&self, client: &Rc<TxnClient>, holder: u64, is_kept: bool) {
        if !is_kept {
            let (writer, request) = (client.clone(), one_pc_prewrite(slice::from_ref(&KEY), self.timestamp(client)));
            self.must_succeed(async move { commit(&writer, &request).await });
        }
        let prewrite = kv::PrewriteRequest {
            for_update_ts: holder,
            pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck.into()],
            ..one_pc_prewrite(slice::from_ref(&KEY), holder)
        };
        let errors = self.ask(client, prewrite).errors;
        assert_eq!(errors.is_empty(), is_kept, "seed {}: {errors:?}", self.seed);
    }

    fn lock_holders(&self, client: &Rc<TxnClient>) -> Vec<u64> {
        let scan = kv::ScanLockRequest { max_version: self.timestamp(client), start_key: KEY, ..Default::default() };
        self.ask(client, scan).locks.iter().map(|lock| lock.lock_version).collect()
    }

    fn ask<C: RegionCommand>(&self, client: &Rc<TxnClient>, command: C) -> C::Response {
        let client = client.clone();
        self.must_succeed(async move { client.call(&KEY, &command).await })
    }
}
