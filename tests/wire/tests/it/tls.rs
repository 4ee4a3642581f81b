//! Mutual TLS on every port: normal operation, rejected clients and their log lines, and certificate reloads.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use crate::common::block_on;
use basalt_wire::certificates::{Authority, Certificates};
use basalt_wire::cluster::{Cluster, ClusterOptions, all_replicated, low_space_settings};
use basalt_wire::http::{metric, post};
use basalt_wire::process::{binary, wait_for};
use tikv_client::{Config, KvPair, RawClient};

const FAST_HEARTBEATS: &str =
    "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
/// Just above the minimum interval between a port's log lines about rejected clients.
const LINE_INTERVAL: Duration = Duration::from_millis(1100);

async fn tikv(cluster: &Cluster, files: &Certificates) -> Result<RawClient, Box<tikv_client::Error>> {
    let config = Config::default().with_timeout(Duration::from_secs(10));
    let config = config.with_security(&files.ca, &files.cert, &files.key);
    Ok(RawClient::new_with_config(vec![cluster.pd.clone()], config).await?)
}

/// Puts, gets, scans and deletes.
async fn use_client(client: &RawClient) {
    let key = |i: u32| format!("key-{i:04}").into_bytes();
    let pairs: Vec<KvPair> = (0..200).map(|i| KvPair(key(i).into(), vec![7; 1000])).collect();
    client.batch_put(pairs).await.expect("a batch put");
    for i in 0..50 {
        client.put(key(i), format!("value-{i}")).await.expect("a put");
        assert_eq!(client.get(key(i)).await.expect("a get"), Some(format!("value-{i}").into_bytes()));
    }
    let found = client.scan(key(0)..key(200), 200).await.expect("a scan");
    assert_eq!(found.len(), 200);
    assert_eq!(found[49].1, b"value-49");
    client.delete_range(key(0)..key(200)).await.expect("a delete");
    assert_eq!(client.get(key(5)).await.expect("a get"), None);
}

#[test]
fn all_components_use_mutual_tls() {
    let files = tempfile::tempdir().expect("a directory");
    let authority = Authority::new("authority");
    let (node, tidb) = (authority.sign("node", false), authority.sign("tidb", false));
    let certificates = authority.write(&files.path().join("node"), &node, &["node", "tidb"]);
    let theirs = authority.write(&files.path().join("tidb"), &tidb, &[]);
    let options = ClusterOptions {
        nodes: 3,
        config: FAST_HEARTBEATS.into(),
        certificates: Some(certificates),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(options);

    let set = post("/pd/api/v1/config", &low_space_settings());
    authority.send(&cluster.pd, &tidb, &set).expect("PD accepts the settings");
    wait_for("three replicas over TLS", || {
        all_replicated(&authority.json(&cluster.pd, &tidb, "/pd/api/v1/regions"), 3)
    });
    let members = authority.json(&cluster.pd, &tidb, "/pd/api/v1/members");
    assert_eq!(members["members"][0]["client_urls"][0], format!("https://{}", cluster.pd));

    block_on(async {
        let client = tikv(&cluster, &theirs).await.expect("a client");
        use_client(&client).await;
    });
    cluster.ctl(&["put", "hello", "world"]);
    assert_eq!(cluster.ctl(&["get", "hello"]), "world\n");
    assert_eq!(cluster.ctl(&["stores"]).lines().count(), 1 + 3);

    for (number, member) in cluster.nodes.iter().enumerate() {
        let page = authority.page(&member.status, &tidb, "/metrics");
        // At least the Raft connections of the two other nodes.
        assert!(metric(&page, "basalt_net_tls_handshakes_total") >= 2, "node {number}");
        assert_nobody_was_rejected(metric(&page, "basalt_net_tls_refused_total"), || cluster.node_log(number));
    }
    let page = authority.page(&cluster.pd, &tidb, "/metrics");
    assert!(metric(&page, "pd_net_tls_handshakes_total") > 5);
    assert_nobody_was_rejected(metric(&page, "pd_net_tls_refused_total"), || cluster.pd_log());
}

/// A node abandons a connection attempt after a second, and tries again. A server on a busy machine counts that as a
/// failed handshake too, so the logged reasons decide.
fn assert_nobody_was_rejected(failed_handshakes: u64, log: impl Fn() -> String) {
    let is_refusal = |line: &&str| line.contains("connection refused") && line.contains("suppressed");
    wait_for("the reason for a failed handshake", || {
        failed_handshakes == 0 || log().lines().any(|line| is_refusal(&line))
    });
    for line in log().lines().filter(is_refusal) {
        assert!(["the peer closed", "reset by peer", "Broken pipe"].iter().any(|text| line.contains(text)), "{line}");
    }
}

#[test]
fn untrusted_clients_are_rejected_and_logged_on_every_port() {
    let files = tempfile::tempdir().expect("a directory");
    let (authority, other_ca) = (Authority::new("authority"), Authority::new("stranger"));
    let node = authority.sign("node", false);
    let certificates = authority.write(&files.path().join("node"), &node, &["node"]);
    let options = ClusterOptions {
        nodes: 1,
        config: FAST_HEARTBEATS.into(),
        certificates: Some(certificates),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(options);
    let member = &cluster.nodes[0];
    let ports = [("node", &member.address), ("status port", &member.status), ("PD", &cluster.pd)];

    let foreign = other_ca.sign("node", false);
    let expired = authority.sign("node", true);
    let unnamed = authority.sign("guest", false);
    let cases = [
        ("no certificate", None, "no certificates"),
        ("wrong authority", Some(&foreign), "UnknownIssuer"),
        ("expired", Some(&expired), "expired"),
        ("name not allowed", Some(&unnamed), "not among the allowed"),
    ];
    let expect_rejection = |case: &str, reason: &str, connect: &dyn Fn(&str) -> SocketAddr| {
        for (port, address) in ports {
            let peer = connect(address);
            wait_for(&format!("{case} at the {port}: a line with {reason:?} about {peer}"), || {
                let log = if port == "PD" { cluster.pd_log() } else { cluster.node_log(0) };
                let about = format!("peer={peer} ");
                log.lines().any(|line| line.contains(&about) && line.contains("WARN") && line.contains(reason))
            });
        }
        std::thread::sleep(LINE_INTERVAL);
    };
    for (case, identity, reason) in cases {
        expect_rejection(case, reason, &|address| {
            let mut client = authority.dial(address, identity);
            let peer = client.sock.local_addr().expect("connected");
            let sent = client.write_all(b"GET /metrics HTTP/1.1\r\nHost: basalt\r\nConnection: close\r\n\r\n");
            let mut response = Vec::new();
            let read = client.read_to_end(&mut response);
            assert!((sent.is_err() || read.is_err()) && response.is_empty(), "{case} must get no response");
            peer
        });
    }
    for (case, bytes) in
        [("plain HTTP/1", &b"GET / HTTP/1.1\r\n\r\n"[..]), ("plain HTTP/2", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")]
    {
        expect_rejection(case, "it does not speak TLS", &|address| {
            let mut socket = TcpStream::connect(address).expect("the port accepts");
            socket.write_all(bytes).expect("sent");
            let mut response = Vec::new();
            // A connection reset is acceptable too.
            let _ = socket.read_to_end(&mut response);
            let response = String::from_utf8_lossy(&response);
            assert!(
                response.trim_end().ends_with("a certificate and a key"),
                "{case} gets only the refusal: {response}"
            );
            socket.local_addr().expect("connected")
        });
    }

    // `ctl` reports why it was rejected, and trusted clients are unaffected.
    let theirs = other_ca.write(&files.path().join("stranger"), &foreign, &[]);
    let pd = ["--pd", &cluster.pd];
    let output = std::process::Command::new(binary()).arg("ctl").args(pd).args(theirs.flags()).arg("stores").output();
    let output = output.expect("ctl runs");
    let stderr = String::from_utf8_lossy(&output.stderr).to_string();
    assert!(output.status.code() == Some(1) && stderr.contains("TLS: "), "{stderr}");
    let output = std::process::Command::new(binary()).arg("ctl").args(pd).arg("stores").output().expect("ctl runs");
    assert_eq!(output.status.code(), Some(1), "without certificates");
    block_on(async { assert!(tikv(&cluster, &theirs).await.is_err(), "a client of another CA must be rejected") });
    cluster.ctl(&["put", "hello", "world"]);
    let page = authority.page(&member.status, &node, "/metrics");
    assert!(metric(&page, "basalt_net_tls_refused_total") >= 12);
    assert!(metric(&authority.page(&cluster.pd, &node, "/metrics"), "pd_net_tls_refused_total") >= 6);
}

#[test]
fn replaced_certificates_are_reloaded_without_a_restart() {
    let files = tempfile::tempdir().expect("a directory");
    let authority = Authority::new("authority");
    let first = authority.sign("node", false);
    let certificates = authority.write(files.path(), &first, &[]);
    let options = ClusterOptions {
        nodes: 1,
        config: FAST_HEARTBEATS.into(),
        certificates: Some(certificates.clone()),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(options);
    let server_certificate = |address: &str| {
        let mut client = authority.dial(address, Some(&first));
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: basalt\r\nConnection: close\r\n\r\n")
            .expect("the client is accepted");
        client.conn.peer_certificates().expect("a server certificate")[0].clone().into_owned()
    };
    let ports = [cluster.nodes[0].address.clone(), cluster.nodes[0].status.clone(), cluster.pd.clone()];
    block_on(async {
        let client = tikv(&cluster, &certificates).await.expect("a client");
        use_client(&client).await;
        ports.iter().for_each(|address| assert_eq!(server_certificate(address), first.der()));
        let second = authority.sign("node", false);
        authority.write(files.path(), &second, &[]);
        for address in &ports {
            wait_for("the new certificate", || server_certificate(address) == second.der());
        }
        use_client(&client).await;
        use_client(&tikv(&cluster, &certificates).await.expect("a client with the new certificate")).await;
    });
    let page = authority.page(&cluster.nodes[0].status, &first, "/metrics");
    assert_eq!(metric(&page, "basalt_net_tls_reloads_total"), 1);
    assert_eq!(metric(&authority.page(&cluster.pd, &first, "/metrics"), "pd_net_tls_reloads_total"), 1);
}

#[test]
fn untrusted_member_cannot_join_pd() {
    let files = tempfile::tempdir().expect("a directory");
    let (authority, other_ca) = (Authority::new("authority"), Authority::new("stranger"));
    let node = authority.sign("node", false);
    let certificates = authority.write(&files.path().join("node"), &node, &["node"]);
    let cluster = Cluster::start(ClusterOptions {
        nodes: 0,
        certificates: Some(certificates.clone()),
        ..ClusterOptions::default()
    });
    let start = |name: &str, scheme: &str, flags: &[String]| {
        let join = format!("{scheme}://{}", cluster.pd);
        let data_dir = files.path().join(format!("{name}-data"));
        let fixed = ["pd", "--die-with-parent", "--allow-buffered", "--addr", "127.0.0.1:0", "--name", name];
        let mut command = std::process::Command::new(binary());
        command.args(fixed).args(["--join", &join]).args(flags).arg("--data-dir").arg(data_dir);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the process starts")
    };
    // This member trusts the server, but the server does not trust it.
    let foreign = authority.write(&files.path().join("foreign"), &other_ca.sign("node", false), &[]);
    let guest = authority.write(&files.path().join("guest"), &authority.sign("guest", false), &[]);
    let cases = [
        ("foreign", "https", foreign.flags(), "UnknownIssuer"),
        ("guest", "https", guest.flags(), "not among the allowed"),
        ("plain", "http", Vec::new(), "it does not speak TLS"),
    ];
    let expired = authority.write(&files.path().join("expired"), &authority.sign("node", true), &[]);
    let output = start("expired", "https", &expired.flags()).wait_with_output().expect("the process exits");
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("expired at"), "{output:?}");
    // Run the cases in sequence, because a port logs at most one rejection per second.
    for (name, scheme, flags, reason) in cases {
        let mut child = start(name, scheme, &flags);
        wait_for(&format!("{name}: a line with {reason:?}"), || {
            cluster.pd_log().lines().any(|line| line.contains("WARN") && line.contains(reason))
        });
        if name == "plain" {
            // The member retries for half a minute before it gives up.
            let output = child.wait_with_output().expect("the process exits");
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && stderr.contains("cannot join the group"), "{stderr}");
        } else {
            child.kill().expect("the member is still running");
            child.wait().expect("the process exits");
        }
        std::thread::sleep(LINE_INTERVAL);
    }
    let members = authority.json(&cluster.pd, &node, "/pd/api/v1/members");
    assert_eq!(members["members"].as_array().map(Vec::len), Some(1), "{members}");
    // A trusted member can join, and the group then communicates over TLS.
    let mut member = start("known", "https", &certificates.flags());
    wait_for("the member to become a voter", || {
        let members = authority.json(&cluster.pd, &node, "/pd/api/v1/members");
        let votes = |member: &&serde_json::Value| member["is_learner"] == false;
        members["members"].as_array().is_some_and(|members| members.iter().filter(votes).count() == 2)
    });
    member.kill().expect("the process runs");
    member.wait().expect("the process exits");
}
