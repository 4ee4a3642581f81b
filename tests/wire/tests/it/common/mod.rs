//! Helpers shared by the wire tests.

pub(crate) mod clients;
pub(crate) mod pessimistic_bank;
pub(crate) mod raw;
pub(crate) mod region_changes;
pub(crate) mod rpc;
pub(crate) mod storage;
pub(crate) mod sync_trace;
pub(crate) mod txn;

use basalt_wire::process::{DevCluster, DevOptions, config_file};
use bytes::Bytes;
use proto::kvrpcpb::{self as kv, Context};
use proto::{errorpb, metapb, pdpb};
use rpc::Rpc;

/// Keys of `[raftstore]` for frequent PD heartbeats.
pub(crate) const FAST_HEARTBEATS: &str =
    "pd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";

/// A `[basalt]` section for tests that rely on one leader: a brief pause of a process or a disk causes no election.
pub(crate) const STEADY_LEADERS: &str = "[basalt]\nelection-delay = \"5s\"\nlog-stall = \"5s\"\n";

/// A single-node cluster with connections to the node and PD.
pub(crate) struct Node {
    pub(crate) cluster: DevCluster,
    pub(crate) tikv: Rpc,
    pub(crate) pd: Rpc,
    pub(crate) cluster_id: u64,
    _dir: tempfile::TempDir,
}

/// Starts a cluster in a new temporary directory.
pub(crate) fn start(cores: usize, io: &str, config: &str, flags: &[&str]) -> (DevCluster, tempfile::TempDir) {
    let dir = tempfile::tempdir().expect("a directory");
    let config = config_file(dir.path(), config);
    let start = DevOptions {
        data_dir: dir.path().join("data"),
        cores,
        io: io.into(),
        config: Some(config),
        flags: flags.iter().map(|flag| (*flag).to_string()).collect(),
    };
    (DevCluster::start(&start), dir)
}

/// Runs `test` on a new tokio runtime.
pub(crate) fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(test)
}

/// Runs `test` against a node with `cores` and `config`, then stops the node gracefully.
pub(crate) fn with_node(cores: usize, config: &str, test: impl AsyncFnOnce(&Node)) {
    let (cluster, dir) = start(cores, "auto", config, &[]);
    block_on(async {
        let node = Node::connect(cluster, dir).await;
        if config.contains("api-version = 2") {
            node.wait_for_keyspace_split().await;
        }
        test(&node).await;
        let Node { cluster, .. } = node;
        cluster.stop();
    });
}

impl Node {
    pub(crate) async fn connect(cluster: DevCluster, dir: tempfile::TempDir) -> Node {
        let tikv = Rpc::connect(cluster.address).await;
        let pd = Rpc::connect(cluster.pd.parse().expect("an address")).await;
        let members: pdpb::GetMembersResponse = pd.pd("GetMembers", &pdpb::GetMembersRequest::default()).await;
        let cluster_id = members.header.expect("a header").cluster_id;
        Node { cluster, tikv, pd, cluster_id, _dir: dir }
    }

    pub(crate) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.cluster_id, ..Default::default() })
    }

    /// Returns PD's region for `key`, which must be encoded as in PD.
    pub(crate) async fn region(&self, key: &[u8]) -> metapb::Region {
        let request =
            pdpb::GetRegionRequest { header: self.header(), region_key: key.to_vec().into(), ..Default::default() };
        let response: pdpb::GetRegionResponse = self.pd.pd("GetRegion", &request).await;
        response.region.expect("a region for every key")
    }

    /// Waits for the split at the bounds of the default keyspace, which a node of API V2 makes in the background.
    async fn wait_for_keyspace_split(&self) {
        for _ in 0..3000 {
            if self.region(b"y").await.start_key.starts_with(b"x") {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        panic!("the default keyspace has no regions of its own");
    }

    /// Returns the request context for `key`, which must be encoded as in PD.
    pub(crate) async fn context(&self, key: &[u8]) -> Context {
        context(&self.region(key).await)
    }

    /// Splits a region at the unencoded `keys` and returns the resulting regions.
    pub(crate) async fn split(&self, context: &Context, keys: &[&[u8]]) -> Vec<metapb::Region> {
        let response: kv::SplitRegionResponse = self.tikv.tikv("SplitRegion", &split_request(context, keys)).await;
        assert_eq!(response.region_error, None);
        response.regions
    }

    pub(crate) async fn put(&self, key: &[u8], value: &[u8]) {
        self.routed(key, async |context| {
            let request = kv::RawPutRequest { context, key: bytes(key), value: bytes(value), ..Default::default() };
            let response: kv::RawPutResponse = self.tikv.tikv("RawPut", &request).await;
            assert_eq!(response.error, "");
            (response.region_error, ())
        })
        .await;
    }

    pub(crate) async fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.routed(key, async |context| {
            let request = kv::RawGetRequest { context, key: bytes(key), ..Default::default() };
            let response: kv::RawGetResponse = self.tikv.tikv("RawGet", &request).await;
            assert_eq!(response.error, "");
            (response.region_error, (!response.not_found).then_some(response.value))
        })
        .await
    }

    /// Sends a request with PD's route, and retries while PD has not learned of a split.
    async fn routed<T>(&self, key: &[u8], send: impl AsyncFn(Option<Context>) -> (Option<errorpb::Error>, T)) -> T {
        for _ in 0..1000 {
            match send(Some(self.context(key).await)).await {
                (None, response) => return response,
                (Some(error), _) if error.epoch_not_match.is_some() || error.region_not_found.is_some() => {}
                (Some(error), _) => panic!("{error:?}"),
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        panic!("PD did not learn of a split");
    }
}

pub(crate) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

/// Returns the context of a request to the only peer of `region`.
pub(crate) fn context(region: &metapb::Region) -> Context {
    Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: region.peers.first().copied(),
        ..Default::default()
    }
}

pub(crate) fn split_request(context: &Context, keys: &[&[u8]]) -> kv::SplitRegionRequest {
    kv::SplitRegionRequest {
        context: Some(context.clone()),
        split_keys: keys.iter().map(bytes).collect(),
        is_raw_kv: true,
        ..Default::default()
    }
}
