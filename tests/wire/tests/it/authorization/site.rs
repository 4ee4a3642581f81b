//! A cluster with authorization, and its users' clients.

use std::path::PathBuf;
use std::process::{Child, Command, Output};
use std::time::Duration;

use basalt_wire::certificates::{Authority, Certificates};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::process::{Log, binary, start, wait_for};
use bytes::Bytes;
use proto::rpc::{CallContext, Channel as _, Status};
use proto::shallow::{self, Command as BatchCommand};
use proto::{kvrpcpb as kv, pdpb};

use crate::common::FAST_HEARTBEATS;

pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes and PD members have the certificate `node`, and the first administrator is `root`.
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) members: Members,
    pub(super) authority: Authority,
    pub(super) dir: tempfile::TempDir,
}

/// The addresses and processes of PD.
pub(super) struct Members {
    pub(super) addresses: Vec<String>,
    children: Vec<Child>,
}

impl Members {
    pub(super) fn kill(&mut self) {
        for mut child in self.children.drain(..) {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(super) fn section(mode: &str) -> String {
    format!("[security.authorization]\nmode = {mode:?}\nnodes = [\"node\"]\nadmins = [\"root\"]\n")
}

/// Runs a test on the executor, which its clients need.
pub(super) fn run<F: Future<Output = ()> + 'static>(test: impl FnOnce() -> F + Send + 'static) {
    executor::run_one(executor::IoChoice::Epoll, move || Box::pin(test()));
}

impl Site {
    pub(super) fn start(mode: &str, api_version: u8, members: usize, nodes: usize) -> Site {
        let (dir, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("authority"));
        let own = authority.write(&dir.path().join("node"), &authority.sign("node", false), &[]);
        let config = dir.path().join("pd.toml");
        std::fs::write(&config, section(mode)).expect("a file");
        let addresses: Vec<String> = (0..members).map(|_| test_support::reserve_address().to_string()).collect();
        let initial: Vec<String> =
            addresses.iter().enumerate().map(|(at, url)| format!("m{at}=https://{url}")).collect();
        let start_member = |(index, address): (usize, &String)| {
            let (mut command, name) = (Command::new(binary()), format!("m{index}"));
            command.args(["pd", "--die-with-parent", "--allow-buffered", "--addr", address, "--name", &name]);
            command.args(["--initial-cluster", &initial.join(",")]).args(own.flags()).arg("--config").arg(&config);
            command.arg("--data-dir").arg(dir.path().join(&name));
            start(command, Log::File(dir.path().join("pd.log"))).expect("PD starts").0
        };
        let members = Members { children: addresses.iter().enumerate().map(start_member).collect(), addresses };
        let ttl = if api_version == 2 { "enable-ttl = true\n" } else { "" };
        let cluster = Cluster::start(ClusterOptions {
            nodes,
            cores: 2,
            config: format!(
                "[storage]\napi-version = {api_version}\n{ttl}[raftstore]\n{FAST_HEARTBEATS}{}",
                section(mode)
            ),
            certificates: Some(own),
            external_pd: Some(members.addresses[0].clone()),
            ..ClusterOptions::default()
        });
        Site { cluster, members, authority, dir }
    }

    pub(super) fn pd_log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("pd.log")).expect("PD's log")
    }

    /// Returns the files of a user, and creates them at first use.
    pub(super) fn files(&self, user: &str) -> Certificates {
        let dir: PathBuf = self.dir.path().join("users").join(hex::encode(user));
        if !dir.exists() {
            return self.authority.write(&dir, &self.authority.sign(user, false), &[]);
        }
        Certificates {
            ca: dir.join("ca.pem"),
            cert: dir.join("cert.pem"),
            key: dir.join("key.pem"),
            allowed: Vec::new(),
        }
    }

    fn tls(&self, user: &str) -> Option<net::Tls> {
        let Certificates { ca, cert, key, .. } = self.files(user);
        net::TlsConfig { ca_path: ca, cert_path: cert, key_path: key, cert_allowed_cn: Vec::new() }
            .load()
            .expect("TLS files")
    }

    pub(super) fn channel(&self, user: &str, address: &str) -> net::Channel {
        // The tests block the executor while they run commands.
        let config = net::ChannelConfig {
            tls: self.tls(user),
            keepalive_interval: None,
            connect_timeout: TIMEOUT,
            ..Default::default()
        };
        net::Channel::new(address.to_owned(), config)
    }

    /// Returns a user's channel to the first node.
    pub(super) fn node(&self, user: &str) -> net::Channel {
        self.channel(user, &self.cluster.nodes[0].address)
    }

    /// Returns a user's channel to the first PD member.
    pub(super) fn pd(&self, user: &str) -> net::Channel {
        self.channel(user, &self.cluster.pd)
    }

    /// Returns the status of an HTTP request.
    pub(super) async fn http(&self, user: &str, address: &str, request: (&str, &str)) -> u16 {
        net::fetch(address, self.tls(user).as_ref(), request, b"", TIMEOUT).await.expect("a response").status
    }

    /// Runs `basalt ctl` as a user. The arguments are separated by spaces.
    pub(super) fn ctl_as(&self, user: &str, arguments: &str) -> Result<String, String> {
        let mut command = Command::new(binary());
        command.args(["ctl", "--pd", &self.cluster.pd]).args(self.files(user).flags()).args(arguments.split(' '));
        let Output { status, stdout, stderr } = command.output().expect("ctl runs");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        if status.success() { Ok(text(stdout)) } else { Err(text(stderr)) }
    }

    /// Runs commands as `root`, and waits until every running node has the resulting policy.
    pub(super) fn administer(&self, commands: &[&str]) {
        for command in commands {
            self.ctl_as("root", command).unwrap_or_else(|error| panic!("{command}: {error}"));
        }
        let version = self.cluster.get("/basalt/authorization")["policy"]["version"].as_u64().expect("a version");
        for node in 0..self.cluster.nodes.len() {
            wait_for("the policy", || self.cluster.metric(node, "basalt_authorization_policy_version") == version);
        }
        for address in &self.members.addresses {
            let page = || self.authority.page(address, &self.authority.sign("root", false), "/metrics");
            wait_for("the policy", || basalt_wire::http::metric(&page(), "pd_authorization_policy_version") == version);
        }
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        let cluster_id = self.cluster.get("/pd/api/v1/cluster")["id"].as_u64().expect("an id");
        Some(pdpb::RequestHeader { cluster_id, ..Default::default() })
    }

    /// Returns the context of the first region, once that has a leader.
    pub(super) fn context(&self) -> Option<kv::Context> {
        wait_for("a leader", || {
            self.cluster.regions().first().is_some_and(|region| region["leader"]["id"].as_u64() > Some(0))
        });
        let region = &self.cluster.regions()[0];
        let number = |value: &serde_json::Value| value.as_u64().expect("a number");
        let (epoch, leader) = (&region["epoch"], &region["leader"]);
        Some(kv::Context {
            region_id: number(&region["id"]),
            region_epoch: Some(proto::metapb::RegionEpoch {
                conf_ver: number(&epoch["conf_ver"]),
                version: number(&epoch["version"]),
            }),
            peer: Some(proto::metapb::Peer {
                id: number(&leader["id"]),
                store_id: number(&leader["store_id"]),
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    pub(super) async fn timestamp(&self) -> u64 {
        let request = pdpb::GetMinTsRequest { header: self.header() };
        let response = pdpb::PdClient::new(self.pd("root")).get_min_ts(cx(), &request).await.expect("a timestamp");
        let timestamp = response.timestamp.expect("a timestamp");
        (timestamp.physical as u64) << base::LOGICAL_BITS | timestamp.logical as u64
    }
}

pub(super) fn cx() -> CallContext {
    CallContext::with_deadline(executor::now() + TIMEOUT)
}

/// Returns whether a response or an error is that of a refusal by authorization.
pub(super) fn is_refusal(outcome: &impl std::fmt::Debug) -> bool {
    format!("{outcome:?}").contains("permission denied: user")
}

/// An open `BatchCommands` stream.
pub(super) struct Batches(proto::rpc::Inbound<()>, proto::rpc::Outbound<()>);

impl Batches {
    pub(super) async fn open(channel: &net::Channel, cx: CallContext) -> Batches {
        let (inbound, outbound) = channel.stream("/tikvpb.Tikv/BatchCommands", cx).await.expect("a stream");
        Batches(proto::rpc::Inbound::new(inbound), proto::rpc::Outbound::new(outbound))
    }

    /// Sends the requests in one message, and returns the responses in their order.
    pub(super) async fn call(&mut self, tag: u32, requests: &[Bytes]) -> Result<Vec<BatchCommand>, Status> {
        let commands: Vec<_> =
            requests.iter().zip(1..).map(|(body, id)| BatchCommand { id, tag, body: body.clone() }).collect();
        self.1.send_encoded(shallow::encode_batch_request(&commands)).await?;
        let mut responses = Vec::new();
        while responses.len() < requests.len() {
            let message = self.0.next_encoded().await?.expect("an open stream");
            responses.extend(shallow::batch_responses(&message)?);
        }
        responses.sort_by_key(|response| response.id);
        Ok(responses)
    }
}
