//! Scenarios in which PD loses its quorum or all of its data. No id or timestamp may repeat, although the lost members
//! have just moved both far ahead, and the clock of the recovered member is behind.

use std::time::Duration;

use proto::etcdserverpb::compare::CompareTarget;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{Compare, KvClient, PutRequest, RequestOp, TxnRequest};

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::operators::http_request;
use super::pd_group::{Origin, pd_address};
use crate::client::call_context;

const HOUR_MS: u64 = 3_600_000;
const HOUR_NS: i64 = 3_600_000_000_000;

/// An id and a timestamp that PD has issued, but that no node stores.
#[derive(Clone, Copy, Debug)]
struct Issued {
    id: u64,
    timestamp: u64,
}

impl Cluster {
    /// A lagging member of three forces a new group, and crashes while it does. The other two return later.
    ///
    /// # Panics
    /// If an id or a timestamp repeats, an old member keeps running, or the cluster does not resume.
    pub fn lose_pd_quorum(mut self) {
        self.start_scenario();
        let survivor = self.prng.below(3) as usize;
        self.sim.kill(self.pd[survivor].sim);
        let before = self.jump_ahead();
        self.pd.iter().for_each(|machine| self.sim.kill(machine.sim));
        self.sim.step_clock(self.pd[survivor].sim, -HOUR_NS);
        self.restart_pd_from(survivor, Origin::Forced);
        for _ in 0..3 {
            self.wait_ms(0, 40);
            self.sim.kill(self.pd[survivor].sim);
            self.start_pd();
        }
        let after = self.issue_above(before);
        // Let the nodes save the new incarnation.
        self.run_for(Duration::from_secs(5));
        // The old majority cannot reach the survivor, so it elects a leader. The nodes can reach only that leader.
        let old: Vec<usize> = (0..3).filter(|index| *index != survivor).collect();
        self.partition_from_pd_member(survivor);
        old.iter().for_each(|index| self.pd[*index].is_member = true);
        self.start_pd();
        self.sim.kill(self.nodes[0].sim);
        self.restart_node(0);
        old.iter().for_each(|index| self.pd[*index].is_member = false);
        self.run_for(Duration::from_secs(10));
        assert_eq!(self.views().len(), self.nodes.len() - 1, "seed {}: a node follows the old group", self.seed);
        self.sim.heal_all();
        let has_stopped =
            self.sim.run_until(RECOVERY_LIMIT, || old.iter().all(|old| !self.sim.running(self.pd[*old].sim)));
        assert!(has_stopped, "seed {}: the old members keep running", self.seed);
        self.add_pd_member();
        self.check_resumed(after);
    }

    /// All members are lost, and `pd-recover` is given an id that is too low. One node restarts, the others run on.
    ///
    /// # Panics
    /// If an id or a timestamp repeats, or the cluster does not resume.
    pub fn lose_all_pd_data(mut self) {
        self.start_scenario();
        let before = self.jump_ahead();
        let cluster_id = self.retry_until_some("report its id", async |client| client.pd.members().await.ok()?.header);
        self.pd.iter().for_each(|machine| self.sim.kill(machine.sim));
        self.sim.kill(self.nodes[0].sim);
        self.sim.step_clock(self.pd[0].sim, -HOUR_NS);
        self.restart_pd_from(0, Origin::Empty);
        let request = pd_recover(cluster_id.cluster_id);
        self.retry_until_some("accept pd-recover", async move |_| {
            let etcd = KvClient::new(net::Channel::new(pd_address(0).to_string(), net::ChannelConfig::default()));
            etcd.txn(call_context(Duration::from_secs(2)), &request).await.ok()
        });
        self.restart_node(0);
        let after = self.issue_above(before);
        self.check_resumed(after);
    }

    /// Moves ids and timestamps beyond any fixed margin, as a restore does.
    fn jump_ahead(&self) -> Issued {
        let to = self.issue().timestamp + (HOUR_MS << 18);
        let requests = [
            ("POST /pd/api/v1/admin/cluster/markers/snapshot-recovering", String::new()),
            ("POST /pd/api/v1/admin/base-alloc-id", format!(r#"{{"id":"{}"}}"#, 1u64 << 40)),
            ("POST /pd/api/v1/admin/reset-ts", format!(r#"{{"tso":"{to}","force-use-larger":true}}"#)),
        ];
        for (target, body) in requests {
            self.retry_until_some(target, async move |_| http_request(target, &body).await.ok()?.then_some(()));
        }
        self.issue()
    }

    fn issue(&self) -> Issued {
        self.retry_until_some("issue a timestamp and an id", async |client| {
            Some(Issued { timestamp: client.pd.timestamp().await.ok()?, id: client.pd.alloc_id().await.ok()? })
        })
    }

    fn issue_above(&self, before: Issued) -> Issued {
        let after = self.issue();
        assert!(
            after.id > before.id && after.timestamp > before.timestamp,
            "seed {}: {after:?} after {before:?}",
            self.seed
        );
        after
    }

    /// Checks that the nodes get operators and ids again.
    fn check_resumed(&mut self, before: Issued) {
        let is_serving = self.sim.run_until(RECOVERY_LIMIT, || self.views().len() == self.nodes.len());
        assert!(is_serving, "seed {}: a node does not start", self.seed);
        self.split_at(b"recovered", RECOVERY_LIMIT);
        self.change_leader();
        self.issue_above(before);
    }
}

/// Returns the transaction of `pd-recover --cluster-id ID --alloc-id 1`.
fn pd_recover(cluster_id: u64) -> TxnRequest {
    let key = |name: &str| format!("/pd/{cluster_id}/{name}");
    let put = |key: String, value: u64| {
        let put = PutRequest { key: key.into(), value: value.to_be_bytes().to_vec().into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let is_new = Compare { key: key("raft").into(), target: CompareTarget::Create.into(), ..Default::default() };
    // PD derives the values of the last two keys itself.
    let success = vec![
        put("/pd/cluster_id".to_owned(), cluster_id),
        put(key("alloc_id"), 1),
        put(key("raft"), 0),
        put(key("raft/status/raft_bootstrap_time"), 0),
    ];
    TxnRequest { compare: vec![is_new], success, failure: Vec::new() }
}
