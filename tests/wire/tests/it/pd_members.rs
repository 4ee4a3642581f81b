//! Three members of the placement driver as real processes, a node, and clients that know only the members' addresses:
//! whoever leads is killed, and the rest goes on; members come and go.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use basalt_wire::certificates::secured;
use basalt_wire::pd_cluster::Members;
use basalt_wire::process::{Process, log_of, wait_for};
use tikv_client::{Config, RawClient, TimestampExt as _, TransactionClient};

fn config() -> Config {
    secured(Config::default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_nodes_go_on_when_the_leader_is_killed() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut members = Members::new(dir.path(), 3);
    members.begin_all_three();
    members.leader();
    let pd = members.addresses.join(",");
    let ports = ["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0", "--cores", "1", "--io", "epoll"];
    let node = Process::start(&[], &[&["serve", "--pd", &pd][..], &ports].concat(), &dir.path().join("node"));
    let raw = RawClient::new_with_config(members.addresses.clone(), config()).await.expect("a client");
    let clock = TransactionClient::new_with_config(members.addresses.clone(), config()).await.expect("a client");
    let mut last = 0;
    // More of them, for a measurement: BASALT_KILLS=50.
    let rounds = std::env::var("BASALT_KILLS").ok().and_then(|kills| kills.parse().ok()).unwrap_or(4);
    let mut waits = Vec::new();
    for round in 0..rounds {
        let leader = members.leader();
        raw.put(format!("key {round}"), "value").await.expect("written");
        members.running[leader] = None;
        let killed = Instant::now();
        let timestamp = loop {
            if let Ok(timestamp) = clock.current_timestamp().await {
                break timestamp.version();
            }
            assert!(killed.elapsed() < Duration::from_secs(60), "no timestamps any more");
        };
        waits.push(killed.elapsed());
        println!("round {round}: the next timestamp came {} ms after the kill", killed.elapsed().as_millis());
        assert!(timestamp > last, "{timestamp} after {last}");
        last = timestamp;
        // A client that comes new finds its region: the node has told the new leader who leads it.
        let mut found = None;
        while found.is_none() {
            assert!(killed.elapsed() < Duration::from_secs(60), "no region any more");
            let fresh = RawClient::new_with_config(members.addresses.clone(), config()).await;
            if let Ok(fresh) = fresh {
                found = fresh.get(format!("key {round}")).await.ok().flatten();
            }
        }
        println!("round {round}: a new client read {} ms after the kill", killed.elapsed().as_millis());
        members.begin_of_three(leader);
        members.until_whole(leader, 3);
    }
    waits.sort_unstable();
    println!("{rounds} kills: the next timestamp came after {waits:?}");
    drop(node);
}

/// Takes timestamps of a group until `done`: they rise. Counts them.
async fn take_timestamps(addresses: Vec<String>, done: Arc<AtomicBool>, taken: Arc<AtomicU64>) {
    let mut last = 0;
    while !done.load(Ordering::Relaxed) {
        // Members have come and gone: a new client knows those that it is told of.
        let Ok(clock) = TransactionClient::new_with_config(addresses.clone(), config()).await else { continue };
        let until = Instant::now() + Duration::from_secs(2);
        while !done.load(Ordering::Relaxed) && Instant::now() < until {
            if let Ok(timestamp) = clock.current_timestamp().await {
                assert!(timestamp.version() > last, "{} after {last}", timestamp.version());
                last = timestamp.version();
                taken.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_come_and_go_while_timestamps_rise() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut members = Members::new(dir.path(), 4);
    members.begin(0, &[]);
    members.leader();
    let (done, taken) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let clock = tokio::spawn(take_timestamps(members.addresses.clone(), done.clone(), taken.clone()));
    let until_more = || {
        let before = taken.load(Ordering::Relaxed);
        wait_for("timestamps go on", || taken.load(Ordering::Relaxed) > before + 20);
    };
    let (done_moving, members) = tokio::task::block_in_place(|| {
        until_more();
        members.join(1, 0);
        members.until_whole(0, 2);
        members.join(2, 1);
        members.until_whole(0, 3);
        until_more();

        let dead = members.leader();
        members.running[dead] = None;
        let left: Vec<usize> = (0..3).filter(|at| *at != dead).collect();
        members.leader();
        until_more();
        let (agreed, text) = members.ctl(left[0], &["delete", "name", &format!("m{dead}")]);
        assert!(agreed, "{text}");
        assert!(text.contains(&format!("removed, pd: m{dead}")), "{text}");
        members.join(3, left[1]);
        members.until_whole(left[0], 3);
        until_more();
        let (_, listed) = members.ctl(3, &["list"]);
        assert_eq!(listed.lines().count(), 1 + 3, "{listed}");

        // The folder of before is of no use: the process that starts on it ends, and says why.
        let back = ["pd", "--addr", &members.addresses[dead], "--name", &format!("m{dead}")];
        // It may be ready for a moment before it knows.
        if let Some(mut back) = Process::try_start(&[], &back, &members.data_dir(dead)) {
            let mut ended = None;
            wait_for("the removed member ends", || {
                ended = back.ended();
                ended.is_some()
            });
            assert!(ended.is_some_and(|ended| !ended.success()));
        }
        let log = log_of(&members.data_dir(dead));
        assert!(log.contains("this member was removed from its group"), "{log}");

        for at in left {
            let (agreed, text) = members.ctl(3, &["delete", "name", &format!("m{at}")]);
            assert!(agreed, "{text}");
            wait_for("a removed member ends", || members.running[at].as_mut().expect("it ran").ended().is_some());
            members.running[at] = None;
        }
        members.until_whole(3, 1);
        let (agreed, text) = members.ctl(3, &["delete", "name", "m3"]);
        assert!(!agreed && text.contains("the last voter"), "{text}");
        until_more();
        (true, members)
    });
    done.store(done_moving, Ordering::Relaxed);
    clock.await.expect("timestamps rise");
    println!("{} timestamps", taken.load(Ordering::Relaxed));
    drop(members);
}
