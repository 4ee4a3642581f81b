//! PD as a group of processes: leader failover and membership changes, with clients that know only the members'
//! addresses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use basalt_wire::certificates::with_shared_tls;
use basalt_wire::pd_cluster::PdCluster;
use basalt_wire::process::{Process, log_of, wait_for};
use tikv_client::{Config, RawClient, TransactionClient};

use crate::common::txn::try_timestamp;

fn config() -> Config {
    with_shared_tls(Config::default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_nodes_survive_pd_leader_kills() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut members = PdCluster::new(dir.path(), 3);
    members.start_initial_members();
    members.leader();
    let pd = members.addresses.join(",");
    let ports = ["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0", "--cores", "1", "--io", "epoll"];
    let node = Process::start(&[], &[&["serve", "--pd", &pd][..], &ports].concat(), &dir.path().join("node"));
    let raw = RawClient::new_with_config(members.addresses.clone(), config()).await.expect("a client");
    let mut tso = TransactionClient::new_with_config(members.addresses.clone(), config()).await.expect("a client");
    let mut last = 0;
    // Set BASALT_KILLS for a longer measurement.
    let rounds = std::env::var("BASALT_KILLS").ok().and_then(|kills| kills.parse().ok()).unwrap_or(4);
    let mut waits = Vec::new();
    for round in 0..rounds {
        let leader = members.leader();
        raw.put(format!("key {round}"), "value").await.expect("written");
        members.running[leader] = None;
        let killed = Instant::now();
        let timestamp = loop {
            if let Some(timestamp) = try_timestamp(&tso).await {
                break timestamp;
            }
            if let Ok(fresh) = TransactionClient::new_with_config(members.addresses.clone(), config()).await {
                tso = fresh;
            }
            assert!(killed.elapsed() < Duration::from_secs(60), "no timestamp within a minute");
        };
        waits.push(killed.elapsed());
        println!("round {round}: the next timestamp came {} ms after the kill", killed.elapsed().as_millis());
        assert!(timestamp > last, "{timestamp} after {last}");
        last = timestamp;
        // A new client can find its region only after the node has reported to the new PD leader.
        let mut found = None;
        while found.is_none() {
            assert!(killed.elapsed() < Duration::from_secs(60), "no successful read within a minute");
            let fresh = RawClient::new_with_config(members.addresses.clone(), config()).await;
            if let Ok(fresh) = fresh {
                found = fresh.get(format!("key {round}")).await.ok().flatten();
            }
        }
        println!("round {round}: a new client read {} ms after the kill", killed.elapsed().as_millis());
        members.start_initial_member(leader);
        members.wait_for_healthy_voters(leader, 3);
    }
    waits.sort_unstable();
    println!("{rounds} kills: the next timestamp came after {waits:?}");
    drop(node);
}

/// Fetches timestamps until `done`, checks that they increase, and counts them.
async fn take_timestamps(addresses: Vec<String>, done: Arc<AtomicBool>, taken: Arc<AtomicU64>) {
    let mut last = 0;
    while !done.load(Ordering::Relaxed) {
        // Reconnect regularly to pick up membership changes.
        let Ok(tso) = TransactionClient::new_with_config(addresses.clone(), config()).await else { continue };
        let until = Instant::now() + Duration::from_secs(2);
        while !done.load(Ordering::Relaxed) && Instant::now() < until {
            if let Some(timestamp) = try_timestamp(&tso).await {
                assert!(timestamp > last, "{timestamp} after {last}");
                last = timestamp;
                taken.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_increase_across_membership_changes() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut members = PdCluster::new(dir.path(), 4);
    members.start_member(0, &[]);
    members.leader();
    let (done, taken) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let tso = tokio::spawn(take_timestamps(members.addresses.clone(), done.clone(), taken.clone()));
    let wait_for_timestamps = || {
        let before = taken.load(Ordering::Relaxed);
        wait_for("more timestamps", || taken.load(Ordering::Relaxed) > before + 20);
    };
    let (done_moving, members) = tokio::task::block_in_place(|| {
        wait_for_timestamps();
        members.join(1, 0);
        members.wait_for_healthy_voters(0, 2);
        members.join(2, 1);
        members.wait_for_healthy_voters(0, 3);
        wait_for_timestamps();

        let dead = members.leader();
        members.running[dead] = None;
        let left: Vec<usize> = (0..3).filter(|at| *at != dead).collect();
        members.leader();
        wait_for_timestamps();
        let (succeeded, text) = members.ctl(left[0], &["delete", "name", &format!("m{dead}")]);
        assert!(succeeded, "{text}");
        assert!(text.contains(&format!("removed, pd: m{dead}")), "{text}");
        members.join(3, left[1]);
        members.wait_for_healthy_voters(left[0], 3);
        wait_for_timestamps();
        let (_, listed) = members.ctl(3, &["list"]);
        assert_eq!(listed.lines().count(), 1 + 3, "{listed}");

        // A process started on the removed member's data must exit with an explanation.
        let restarted =
            ["pd", "--removed-exit-code=3", "--addr", &members.addresses[dead], "--name", &format!("m{dead}")];
        // It may report ready before it learns of its removal.
        if let Some(mut restarted) = Process::try_start(&[], &restarted, &members.data_dir(dead)) {
            let mut exit_status = None;
            wait_for("the removed member to exit", || {
                exit_status = restarted.exit_status();
                exit_status.is_some()
            });
            assert!(exit_status.is_some_and(|exit_status| exit_status.code() == Some(3)));
        }
        let log = log_of(&members.data_dir(dead));
        assert!(log.contains("this member was removed from its group"), "{log}");

        for at in left {
            let (succeeded, text) = members.ctl(3, &["delete", "name", &format!("m{at}")]);
            assert!(succeeded, "{text}");
            wait_for("a removed member to exit", || {
                members.running[at].as_mut().expect("a running member").exit_status().is_some()
            });
            members.running[at] = None;
        }
        members.wait_for_healthy_voters(3, 1);
        let (succeeded, text) = members.ctl(3, &["delete", "name", "m3"]);
        assert!(!succeeded && text.contains("the last voter"), "{text}");
        wait_for_timestamps();
        (true, members)
    });
    done.store(done_moving, Ordering::Relaxed);
    tso.await.expect("timestamps increase");
    println!("{} timestamps", taken.load(Ordering::Relaxed));
    drop(members);
}
