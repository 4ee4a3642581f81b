//! Runs a PD member on its own core, with client stubs.

use executor::io::{AsyncReadExt, AsyncWriteExt};
use executor::{IoChoice, LogFile};
use net::{Channel, ChannelConfig};
use pd::{PdConfig, PdServer};
use proto::rpc::CallContext;
use proto::{etcdserverpb, keyspacepb, meta_storagepb, metapb, pdpb};
use std::path::Path;
use std::time::Duration;

/// A running member and the stubs of its services.
pub(crate) struct Pd {
    pub server: PdServer,
    pub channel: Channel,
    pub pd: pdpb::PdClient<Channel>,
    pub keyspaces: keyspacepb::KeyspaceClient<Channel>,
    pub meta: meta_storagepb::MetaStorageClient<Channel>,
    pub kv: etcdserverpb::KvClient<Channel>,
    pub lease: etcdserverpb::LeaseClient<Channel>,
    pub watch: etcdserverpb::WatchClient<Channel>,
}

/// Runs `test` on a core with a temporary data directory.
pub(crate) fn on_core<F: Future<Output = ()> + 'static>(test: impl FnOnce(std::path::PathBuf) -> F + Send + 'static) {
    LogFile::allow_buffered(true);
    let dir = tempfile::tempdir().expect("a data directory");
    let path = dir.path().to_owned();
    executor::run_one(IoChoice::Epoll, move || test(path));
}

/// Runs `test` with a member that is not bootstrapped.
pub(crate) fn with_pd<F: Future<Output = ()> + 'static>(test: impl FnOnce(Pd) -> F + Send + 'static) {
    on_core(move |path| async move { test(start(&path).await).await });
}

/// Starts a member on a free port.
pub(crate) async fn start(data_dir: &Path) -> Pd {
    let config = PdConfig {
        listen: "127.0.0.1:0".parse().expect("an address"),
        data_dir: data_dir.to_owned(),
        ..PdConfig::default()
    };
    let server = PdServer::start(config).await.expect("the member starts");
    let channel = Channel::new(server.addr().to_string(), ChannelConfig::default());
    Pd {
        pd: pdpb::PdClient::new(channel.clone()),
        keyspaces: keyspacepb::KeyspaceClient::new(channel.clone()),
        meta: meta_storagepb::MetaStorageClient::new(channel.clone()),
        kv: etcdserverpb::KvClient::new(channel.clone()),
        lease: etcdserverpb::LeaseClient::new(channel.clone()),
        watch: etcdserverpb::WatchClient::new(channel.clone()),
        channel,
        server,
    }
}

pub(crate) fn cx() -> CallContext {
    CallContext::default()
}

impl Pd {
    pub(crate) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.server.cluster_id().0, sender_id: 0 })
    }

    /// Bootstraps with store 1 and region 2.
    pub(crate) async fn bootstrap(&self) {
        let request =
            pdpb::BootstrapRequest { header: self.header(), store: Some(store(1)), region: Some(region(2, "", "", 1)) };
        let response = self.pd.bootstrap(cx(), &request).await.expect("bootstrap");
        assert_eq!(error_of(&response.header), None);
    }

    /// Sends a heartbeat for each region, led by its first peer, on one stream. Waits until all are applied.
    pub(crate) async fn report(&self, regions: &[metapb::Region]) {
        let (requests, mut responses) = self.pd.region_heartbeat(cx()).await.expect("the stream opens");
        for region in regions {
            let request = pdpb::RegionHeartbeatRequest {
                header: self.header(),
                leader: region.peers.first().copied(),
                region: Some(region.clone()),
                approximate_size: 5 << 20,
                approximate_keys: 100,
                term: 6,
                ..pdpb::RegionHeartbeatRequest::default()
            };
            requests.send(&request).await.expect("sent");
        }
        requests.close();
        assert_eq!(responses.next().await.expect("the stream ends cleanly"), None);
    }

    /// Reports regions 2, 3 and 4, split at b and d.
    pub(crate) async fn split_in_three(&self) {
        self.report(&[region(2, "", "b", 3), region(3, "b", "d", 3), region(4, "d", "", 3)]).await;
    }

    pub(crate) async fn store_heartbeat(&self, stats: pdpb::StoreStats) -> pdpb::StoreHeartbeatResponse {
        let request = pdpb::StoreHeartbeatRequest { header: self.header(), stats: Some(stats), ..Default::default() };
        self.pd.store_heartbeat(cx(), &request).await.expect("response")
    }

    /// Registers a store. Returns the error, if any.
    pub(crate) async fn put_store(&self, store: metapb::Store) -> Option<(pdpb::ErrorType, String)> {
        let request = pdpb::PutStoreRequest { header: self.header(), store: Some(store) };
        error_of(&self.pd.put_store(cx(), &request).await.expect("response").header)
    }

    pub(crate) async fn wait_for_leader(&self, id: u64, store: u64) {
        self.wait_for_region(id, |found| found.leader.is_some_and(|leader| leader.store_id == store)).await;
    }

    pub(crate) async fn wait_for_version(&self, id: u64, version: u64) {
        let epoch = |region: &metapb::Region| region.region_epoch.map(|epoch| epoch.version);
        self.wait_for_region(id, |found| found.region.as_ref().and_then(epoch) == Some(version)).await;
    }

    async fn wait_for_region(&self, region_id: u64, holds: impl Fn(&pdpb::GetRegionResponse) -> bool) {
        let request = pdpb::GetRegionByIdRequest { header: self.header(), region_id, need_buckets: false };
        let wait = async {
            while !holds(&self.pd.get_region_by_id(cx(), &request).await.expect("response")) {
                executor::sleep(Duration::from_millis(2)).await;
            }
        };
        executor::timeout(Duration::from_secs(30), wait).await.expect("the heartbeat is applied");
    }

    pub(crate) async fn http(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        http(self.server.addr(), method, path, body).await
    }

    pub(crate) async fn get_json(&self, path: &str) -> serde_json::Value {
        let (status, body) = self.http("GET", path, "").await;
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap_or_else(|error| panic!("{path}: {error}: {body}"))
    }
}

/// Sends an HTTP request to a member. Returns the status and the body.
pub(crate) async fn http(addr: std::net::SocketAddr, method: &str, path: &str, body: &str) -> (u16, String) {
    let mut stream = executor::net::TcpStream::connect(addr).await.expect("connects");
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: pd\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.expect("writes");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.expect("reads");
    let response = String::from_utf8(response).expect("text");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    (status, body.to_owned())
}

pub(crate) fn error_of(header: &Option<pdpb::ResponseHeader>) -> Option<(pdpb::ErrorType, String)> {
    let header = header.as_ref().expect("every response has a header");
    assert_ne!(header.cluster_id, 0, "every header has the cluster's id");
    header.error.as_ref().map(|error| (error.r#type(), error.message.clone()))
}

pub(crate) fn store(id: u64) -> metapb::Store {
    metapb::Store { id, address: format!("127.0.0.1:2016{id}"), version: "8.1.0".into(), ..metapb::Store::default() }
}

pub(crate) fn region(id: u64, start: &str, end: &str, version: u64) -> metapb::Region {
    metapb::Region {
        id,
        start_key: start.as_bytes().to_vec().into(),
        end_key: end.as_bytes().to_vec().into(),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
        peers: vec![peer(id * 10, 1)],
        ..metapb::Region::default()
    }
}

pub(crate) fn peer(id: u64, store_id: u64) -> metapb::Peer {
    metapb::Peer { id, store_id, ..metapb::Peer::default() }
}
