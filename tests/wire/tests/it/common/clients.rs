//! Plain gRPC clients for a multi-node cluster, with requests to leaders and followers.

use std::time::Duration;

use basalt_wire::cluster::Cluster;
use bytes::Bytes;
use proto::kvrpcpb::{self as kv, Context};
use proto::{metapb, pdpb};

use super::bytes;
use super::rpc::Rpc;

/// A region and its leader, as reported by PD.
pub(crate) struct Route {
    pub(crate) region: metapb::Region,
    pub(crate) leader: metapb::Peer,
}

impl Route {
    pub(crate) fn context(&self, peer: metapb::Peer) -> Context {
        Context {
            region_id: self.region.id,
            region_epoch: self.region.region_epoch,
            peer: Some(peer),
            replica_read: peer != self.leader,
            ..Default::default()
        }
    }

    pub(crate) fn followers(&self) -> impl Iterator<Item = metapb::Peer> {
        self.region.peers.iter().copied().filter(|peer| *peer != self.leader)
    }
}

/// Connections to PD and to every node.
pub(crate) struct Clients {
    pd: Rpc,
    cluster_id: u64,
    stores: Vec<(u64, Rpc)>,
}

impl Clients {
    pub(crate) async fn connect(cluster: &Cluster) -> Clients {
        let pd = Rpc::connect(cluster.pd.parse().expect("an address")).await;
        let members: pdpb::GetMembersResponse = pd.pd("GetMembers", &pdpb::GetMembersRequest::default()).await;
        let cluster_id = members.header.expect("a header").cluster_id;
        let mut stores = Vec::new();
        for node in &cluster.nodes {
            let address = node.address.parse().expect("an address");
            stores.push((node.store_id, Rpc::connect(address).await));
        }
        Clients { pd, cluster_id, stores }
    }

    pub(crate) fn store(&self, peer: metapb::Peer) -> &Rpc {
        &self.stores.iter().find(|(store, _)| *store == peer.store_id).expect("a store of the cluster").1
    }

    pub(crate) async fn route(&self, key: &[u8]) -> Route {
        let header = Some(pdpb::RequestHeader { cluster_id: self.cluster_id, ..Default::default() });
        let request = pdpb::GetRegionRequest { header, region_key: bytes(key), ..Default::default() };
        // A node is ready before its first region heartbeat.
        for _ in 0..600 {
            let response: pdpb::GetRegionResponse = self.pd.pd("GetRegion", &request).await;
            if let (Some(region), Some(leader)) = (response.region, response.leader) {
                return Route { region, leader };
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        panic!("PD knows no leader for {key:?}")
    }

    /// Returns a timestamp from PD.
    pub(crate) async fn timestamp(&self) -> u64 {
        use prost::Message as _;
        let header = Some(pdpb::RequestHeader { cluster_id: self.cluster_id, ..Default::default() });
        let mut call = self.pd.open("/pdpb.PD/Tso", &[]).await;
        call.send(&pdpb::TsoRequest { header, count: 1, ..Default::default() }.encode_to_vec(), true);
        let response = pdpb::TsoResponse::decode(call.next().await.expect("a timestamp")).expect("a response");
        let ts = response.timestamp.expect("a timestamp");
        u64::try_from(ts.physical << 18 | ts.logical).expect("after 1970")
    }

    /// Puts at the current leader and returns the route that succeeded.
    pub(crate) async fn put(&self, key: &[u8], value: &[u8]) -> Route {
        for _ in 0..500 {
            let route = self.route(key).await;
            let context = Some(route.context(route.leader));
            let request = kv::RawPutRequest { context, key: bytes(key), value: bytes(value), ..Default::default() };
            let response: kv::RawPutResponse = self.store(route.leader).tikv("RawPut", &request).await;
            assert_eq!(response.error, "");
            match response.region_error {
                None => return route,
                Some(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
        panic!("no leader accepted a put within ten seconds");
    }

    /// Gets at one peer, retrying on region errors. Returns the value and the number of retries.
    pub(crate) async fn get(&self, context: &Context, key: &[u8]) -> (Option<Bytes>, u64) {
        let peer = context.peer.expect("a peer");
        for retries in 0..500 {
            let request = kv::RawGetRequest { context: Some(context.clone()), key: bytes(key), ..Default::default() };
            let response: kv::RawGetResponse = self.store(peer).tikv("RawGet", &request).await;
            assert_eq!(response.error, "");
            match response.region_error {
                None => return ((!response.not_found).then_some(response.value), retries),
                // The peer has no leader, is migrating, or is being replaced by a snapshot.
                Some(error) => {
                    let is_transient = error.stale_command.is_some() || error.region_not_found.is_some();
                    assert!(error.not_leader.is_some() || is_transient, "{error:?}");
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("peer {peer:?} served no read within ten seconds");
    }
}
