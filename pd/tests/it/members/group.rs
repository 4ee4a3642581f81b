//! Runs the members of a PD group on one core.

use crate::common::{self, cx};
use net::{Channel, ChannelConfig};
use pd::{PdConfig, PdServer};
use proto::pdpb;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout of each wait. An election takes about a second, but the machine may be loaded.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Group {
    pub(crate) servers: Vec<Option<PdServer>>,
    /// The name and URL of each member.
    pub(crate) cluster: Vec<(String, String)>,
    pub(crate) dir: PathBuf,
}

impl Group {
    pub(crate) async fn start(dir: &Path) -> Group {
        let cluster = free_addresses(3);
        let mut group = Group { servers: vec![None, None, None], cluster, dir: dir.to_owned() };
        for index in 0..3 {
            group.start_member(index).await;
        }
        group
    }

    pub(crate) fn config(&self, index: usize) -> PdConfig {
        let (name, url) = &self.cluster[index];
        PdConfig {
            listen: url["http://".len()..].parse().expect("an address"),
            data_dir: self.dir.join(name),
            name: name.clone(),
            initial_cluster: self.cluster.clone(),
            ..PdConfig::default()
        }
    }

    pub(crate) async fn start_member(&mut self, index: usize) {
        self.servers[index] = Some(PdServer::start(self.config(index)).await.expect("the member starts"));
    }

    pub(crate) fn server(&self, index: usize) -> &PdServer {
        self.servers[index].as_ref().expect("running")
    }

    /// Waits until a running member is the leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let found = async {
            loop {
                let is_leader = |index: &usize| self.servers[*index].as_ref().is_some_and(PdServer::is_leader);
                if let Some(leader) = (0..self.servers.len()).find(is_leader) {
                    return leader;
                }
                executor::sleep(Duration::from_millis(5)).await;
            }
        };
        executor::timeout(TIMEOUT, found).await.expect("a leader")
    }

    /// Repeats a transfer through the member `via` until `to` leads. One expires after an election timeout, for example
    /// while its target still writes a snapshot that it has applied.
    pub(crate) async fn transfer(&self, via: usize, to: usize) {
        let transferred = async {
            while self.leader().await != to {
                let (status, text) = self.http(via, "POST", &format!("/pd/api/v1/leader/transfer/pd-{to}")).await;
                assert!(status >= 500 || text == "The transfer command is submitted.", "{status}: {text}");
            }
        };
        executor::timeout(TIMEOUT, Box::pin(transferred)).await.expect("the leadership moves");
    }

    pub(crate) async fn wait_until_leader_known(&self, index: usize, leader: usize) -> pdpb::GetMembersResponse {
        let found = async {
            loop {
                let response = self.pd(index).get_members(cx(), &pdpb::GetMembersRequest::default()).await;
                if let Ok(response) = response
                    && response.leader.as_ref().is_some_and(|member| member.name == self.cluster[leader].0)
                {
                    return response;
                }
                executor::sleep(Duration::from_millis(5)).await;
            }
        };
        executor::timeout(TIMEOUT, found).await.expect("the member learns the leader")
    }

    pub(crate) fn channel(&self, index: usize) -> Channel {
        Channel::new(self.cluster[index].1.clone(), ChannelConfig::default())
    }

    pub(crate) fn pd(&self, index: usize) -> pdpb::PdClient<Channel> {
        pdpb::PdClient::new(self.channel(index))
    }

    pub(crate) fn header(&self, index: usize) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.server(index).cluster_id().0, sender_id: 0 })
    }

    pub(crate) async fn http(&self, index: usize, method: &str, path: &str) -> (u16, serde_json::Value) {
        let (status, body) = common::http(self.server(index).addr(), method, path, "").await;
        (status, serde_json::from_str(&body).unwrap_or(serde_json::Value::Null))
    }
}

/// Returns names and free URLs for `count` members.
pub(crate) fn free_addresses(count: usize) -> Vec<(String, String)> {
    (0..count).map(|index| (format!("pd-{index}"), format!("http://{}", test_support::reserve_address()))).collect()
}
