//! The cluster is one GC scope, and each keyspace with keyspace-level GC is another. The scopes' safe points advance
//! independently, and GC in a scope resolves only the locks of that scope.

use std::time::Duration;

use basalt_wire::cluster::{Cluster, ClusterOptions};
use base::codec::memcomparable;
use bytes::Bytes;
use proto::{kvrpcpb as kv, pdpb};
use serde_json::json;

use crate::common::clients::Clients;
use crate::common::rpc::Rpc;
use crate::common::{block_on, bytes};

struct Scopes {
    clients: Clients,
    pd: Rpc,
    header: Option<pdpb::RequestHeader>,
}

fn key(keyspace: u32, name: u8) -> Bytes {
    bytes([&(u32::from(b'x') << 24 | keyspace).to_be_bytes()[..], &[name]].concat())
}

impl Scopes {
    /// Returns the cluster's safe point, and those of the keyspaces with their own GC.
    async fn safe_points(&self) -> (u64, Vec<pdpb::GcSafePointV2>) {
        let request = pdpb::GetGcSafePointRequest { header: self.header };
        let cluster: pdpb::GetGcSafePointResponse = self.pd.pd("GetGCSafePoint", &request).await;
        let request = pdpb::GetAllGcSafePointV2Request { header: self.header };
        let own: pdpb::GetAllGcSafePointV2Response = self.pd.pd("GetAllGCSafePointV2", &request).await;
        (cluster.safe_point, own.gc_safe_points)
    }

    /// Sets a service safe point at the current time, for `ttl` seconds. A `ttl` of 0 removes it. Without `keyspace`,
    /// it applies to the cluster's scope.
    async fn hold(&self, keyspace: Option<u32>, ttl: i64) {
        let (header, service_id, safe_point) = (self.header, bytes("test"), self.clients.timestamp().await);
        let header = if let Some(keyspace_id) = keyspace {
            let request = pdpb::UpdateServiceSafePointV2Request { header, keyspace_id, service_id, safe_point, ttl };
            self.pd.pd::<pdpb::UpdateServiceSafePointV2Response>("UpdateServiceSafePointV2", &request).await.header
        } else {
            let request = pdpb::UpdateServiceGcSafePointRequest { header, service_id, safe_point, ttl };
            self.pd.pd::<pdpb::UpdateServiceGcSafePointResponse>("UpdateServiceGCSafePoint", &request).await.header
        };
        assert_eq!(header.and_then(|header| header.error), None);
    }

    /// Waits until a safe point exceeds `ts`. `safe_point` picks either the cluster's or the keyspace's.
    async fn until_above(&self, ts: u64, safe_point: impl Fn(u64, u64) -> u64) {
        for _ in 0..600 {
            let (cluster, own) = self.safe_points().await;
            if safe_point(cluster, own[0].gc_safe_point) > ts {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the safe point stays below {ts}: {:?}", self.safe_points().await);
    }

    /// Sends a request to the leader of `key`, and retries on region errors.
    async fn call<C: proto::command::RegionCommand + prost::Message>(
        &self,
        method: &str,
        key: &[u8],
        mut request: C,
    ) -> C::Response
    where
        C::Response: prost::Message + Default,
    {
        for _ in 0..600 {
            let route = self.clients.route(&memcomparable(key)).await;
            let api_version = kv::ApiVersion::V2 as i32;
            *request.context() = Some(kv::Context { api_version, ..route.context(route.leader) });
            let mut response = self.clients.store(route.leader).tikv(method, &request).await;
            if C::region_error(&mut response).is_none() {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("no region serves {method}");
    }

    /// Leaves two shared locks on a key and returns the later `start_ts`.
    async fn abandon(&self, keyspace: u32) -> u64 {
        let mut start_version = 0;
        for primary in *b"pq" {
            start_version = self.clients.timestamp().await;
            let op = kv::Op::SharedPessimisticLock as i32;
            let request = kv::PessimisticLockRequest {
                mutations: vec![kv::Mutation { op, key: key(keyspace, b'k'), ..Default::default() }],
                primary_lock: key(keyspace, primary),
                start_version,
                for_update_ts: start_version,
                ..Default::default()
            };
            assert_eq!(self.call("KvPessimisticLock", &key(keyspace, b'k'), request).await.errors, []);
        }
        start_version
    }

    async fn are_locked(&self, keyspaces: [u32; 3]) -> Vec<bool> {
        let mut locked = Vec::new();
        for keyspace in keyspaces {
            let (start_key, end_key) = (key(keyspace, b'k'), key(keyspace, b'l'));
            let max_version = self.clients.timestamp().await;
            let request = kv::ScanLockRequest { start_key, end_key, max_version, ..Default::default() };
            locked.push(!self.call("KvScanLock", &key(keyspace, b'k'), request).await.locks.is_empty());
        }
        locked
    }
}

#[test]
fn barrier_blocks_only_its_own_scope() {
    let config = "[storage]\napi-version = 2\n[basalt]\ngc-life-time = \"3s\"\n";
    let cluster = Cluster::start(ClusterOptions { nodes: 1, config: config.into(), ..ClusterOptions::default() });
    let keyspace = json!({ "name": "apart", "config": { "gc_management_type": "keyspace_level" } });
    cluster.post("/pd/api/v2/keyspaces", &keyspace);
    block_on(async {
        let pd = Rpc::connect(cluster.pd.parse().expect("an address")).await;
        let members: pdpb::GetMembersResponse = pd.pd("GetMembers", &pdpb::GetMembersRequest::default()).await;
        let cluster_id = members.header.expect("a header").cluster_id;
        let header = Some(pdpb::RequestHeader { cluster_id, ..Default::default() });
        let scopes = Scopes { clients: Clients::connect(&cluster).await, pd, header };
        let own = scopes.safe_points().await.1[0].keyspace_id;
        let keyspaces = [own - 1, own, own + 1];

        scopes.hold(Some(own), 3600).await;
        scopes.abandon(own).await;
        scopes.abandon(own - 1).await;
        let ts = scopes.abandon(own + 1).await;
        scopes.until_above(ts, |global, _| global).await;
        assert_eq!(scopes.are_locked(keyspaces).await, [false, true, false]);

        scopes.hold(None, 3600).await;
        scopes.abandon(own - 1).await;
        let ts = scopes.abandon(own + 1).await;
        scopes.hold(Some(own), 0).await;
        scopes.until_above(ts, |_, own| own).await;
        assert_eq!(scopes.are_locked(keyspaces).await, [true, false, true]);
    });
}
