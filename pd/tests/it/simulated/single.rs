//! A single PD member and the node's PD client.

use super::rpc::Kv;
use super::{empty_world, first_region};
use base::Prng;
use executor::sim::{Sim, SimNode};
use net::ChannelConfig;
use pd::PdConfig;
use pd_client::{PdClient, PdEvent};
use proto::{metapb, pdpb};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

const ADDRESS: &str = "10.0.0.1:2379";

/// The responses that clients have observed. It lives outside the simulated machines, so it survives crashes.
#[derive(Default)]
struct Observed {
    timestamps: Cell<u64>,
    last_timestamp: Cell<u64>,
    last_id: Cell<u64>,
    /// For each key, the last acknowledged value and a value whose write has an unknown outcome.
    acknowledged: RefCell<BTreeMap<u64, (u64, Option<u64>)>>,
    writes: Cell<u64>,
}

fn world(seed: u64) -> (Sim, SimNode, SimNode) {
    let sim = empty_world(seed, &mut Prng::new(seed));
    let pd = sim.add_node("pd", "10.0.0.1".parse().expect("an address"));
    let client = sim.add_node("client", "10.0.0.2".parse().expect("an address"));
    (sim, pd, client)
}

fn start_pd(sim: &Sim, node: SimNode) {
    sim.start(node, 1, |_| {
        Box::pin(async {
            let config = PdConfig {
                listen: ADDRESS.parse().expect("an address"),
                data_dir: PathBuf::from("/pd"),
                ..PdConfig::default()
            };
            pd::run(config).await.expect("the member runs until it is stopped");
        })
    });
}

fn kv() -> Kv {
    Kv::new(vec![ADDRESS.to_owned()])
}

fn name(key: u64) -> String {
    format!("/k/{key:02}")
}

async fn take_timestamps(observed: Rc<Observed>) {
    let Ok(client) = PdClient::connect(&[ADDRESS.to_owned()], ChannelConfig::default()).await else {
        return;
    };
    loop {
        let count = executor::with_rng(|prng| 1 + prng.below(1_000) as u32);
        if let Ok(largest) = client.timestamps(count).await {
            let first = largest - u64::from(count) + 1;
            assert!(first > observed.last_timestamp.get(), "{first} was allocated before");
            observed.last_timestamp.set(largest);
            observed.timestamps.set(observed.timestamps.get() + 1);
        }
        if let Ok(id) = client.alloc_id().await {
            assert!(id > observed.last_id.get(), "id {id} was allocated before");
            observed.last_id.set(id);
        }
        executor::sleep(Duration::from_millis(15)).await;
    }
}

async fn write_keys(observed: Rc<Observed>) {
    let kv = kv();
    loop {
        let (key, value) = executor::with_rng(|prng| (prng.below(40), prng.next_u64()));
        let known = observed.acknowledged.borrow().get(&key).map(|(value, _)| *value);
        observed.acknowledged.borrow_mut().insert(key, (known.unwrap_or(0), Some(value)));
        match kv.put(&name(key), value).await {
            Ok(()) => {
                observed.acknowledged.borrow_mut().insert(key, (value, None));
                observed.writes.set(observed.writes.get() + 1);
            }
            // The outcome is unknown. Read the key until a read resolves it.
            Err(_) => loop {
                executor::sleep(Duration::from_millis(20)).await;
                if let Some(found) = kv.get(&name(key)).await {
                    let possible = [known.unwrap_or(0), value];
                    assert!(possible.contains(&found), "key {key} has {found}, none of {possible:?}");
                    observed.acknowledged.borrow_mut().insert(key, (found, None));
                    break;
                }
            },
        }
        executor::sleep(Duration::from_millis(8)).await;
    }
}

fn check_keys(sim: &Sim, client: SimNode, observed: &Rc<Observed>, seed: u64) {
    let expected = observed.acknowledged.borrow().clone();
    let check = async move {
        let kv = kv();
        for (key, (value, maybe)) in expected {
            let found = loop {
                match kv.get(&name(key)).await {
                    Some(found) => break found,
                    None => executor::sleep(Duration::from_millis(50)).await,
                }
            };
            assert!(found == value || Some(found) == maybe, "key {key} has {found}, not {value} or {maybe:?}");
        }
    };
    assert!(sim.block_on(client, check, Duration::from_secs(60)).is_some(), "seed {seed}: the member does not respond");
}

fn run(seed: u64) -> (u64, u64, u64) {
    let (sim, pd, client) = world(seed);
    let observed = Rc::new(Observed::default());
    start_pd(&sim, pd);
    sim.spawn_on(client, take_timestamps(Rc::clone(&observed)));
    sim.spawn_on(client, write_keys(Rc::clone(&observed)));
    let mut prng = Prng::new(seed ^ 0xFA17);
    for _ in 0..12 {
        sim.run_for(Duration::from_millis(100 + prng.below(3_000)));
        match prng.below(6) {
            0 | 1 => {
                sim.kill(pd);
                sim.run_for(Duration::from_millis(prng.below(500)));
                start_pd(&sim, pd);
            }
            2 => {
                sim.kill_process(pd);
                start_pd(&sim, pd);
            }
            3 => sim.step_clock(pd, prng.below(40_000_000_000) as i64 - 20_000_000_000),
            4 => {
                sim.partition(pd, client);
                sim.run_for(Duration::from_millis(prng.below(2_000)));
                sim.heal_all();
            }
            _ => sim.pause(pd, Duration::from_millis(prng.below(2_000))),
        }
    }
    sim.kill(client);
    sim.kill(pd);
    start_pd(&sim, pd);
    check_keys(&sim, client, &observed, seed);
    (sim.event_hash(), observed.timestamps.get(), observed.writes.get())
}

#[test]
fn nothing_acknowledged_is_lost_or_allocated_twice() {
    let (mut timestamps, mut writes) = (0, 0);
    for seed in 0..16 {
        let (_, more_timestamps, more_writes) = run(seed);
        timestamps += more_timestamps;
        writes += more_writes;
        assert!(
            more_timestamps > 50 && more_writes > 50,
            "seed {seed}: {more_timestamps} batches, {more_writes} writes"
        );
    }
    println!("{timestamps} batches of timestamps, {writes} writes");
}

#[test]
fn runs_are_deterministic() {
    assert_eq!(run(7), run(7));
}

#[test]
fn corrupt_acknowledged_record_prevents_the_start() {
    let (sim, pd, client) = world(2);
    let observed = Rc::new(Observed::default());
    start_pd(&sim, pd);
    sim.spawn_on(client, write_keys(Rc::clone(&observed)));
    sim.run_for(Duration::from_secs(2));
    sim.kill(client);
    // Wait until the journal is sealed.
    sim.run_for(Duration::from_millis(200));
    sim.kill(pd);
    let disk = sim.disk(pd);
    let (journal, _) =
        disk.files().into_iter().find(|(path, _)| path.to_string_lossy().contains("journal-")).expect("a journal");
    let bytes = disk.bytes(&journal).expect("its bytes");
    let last = (0..bytes.len() / 4096).rev().find(|block| bytes[block * 4096] != 0).expect("a record");
    assert!(last > 3, "records were written");
    // The last record is the seal, and the one before it was acknowledged.
    assert!(disk.corrupt(&journal, (last as u64 - 1) * 4096 + 70, b"!!!!"));
    let open = async {
        let config = PdConfig {
            listen: ADDRESS.parse().expect("an address"),
            data_dir: PathBuf::from("/pd"),
            ..PdConfig::default()
        };
        pd::PdServer::start(config).await.map(drop).expect_err("corruption is not a torn tail").to_string()
    };
    let error = sim.block_on(pd, open, Duration::from_secs(5)).expect("a response");
    assert!(error.contains("journal"), "{error}");
}

#[test]
fn heartbeat_stream_reconnects_and_triggers_reports() {
    let (sim, pd, client) = world(4);
    start_pd(&sim, pd);
    let connected = Rc::new(Cell::new(0));
    let (seen, found) = (Rc::clone(&connected), Rc::new(Cell::new(0)));
    let regions = Rc::clone(&found);
    sim.spawn_on(client, async move {
        let client =
            Rc::new(PdClient::connect(&[ADDRESS.to_owned()], ChannelConfig::default()).await.expect("a leader"));
        let region = first_region();
        let store = metapb::Store { id: 1, address: "10.0.0.2:20160".into(), ..metapb::Store::default() };
        client.bootstrap(store.clone(), region.clone()).await.expect("bootstraps");
        client.put_store(store, None).await.expect("registers");
        let reporter = Rc::downgrade(&client);
        client.listen(move |event| {
            if let (PdEvent::Connected, Some(client)) = (event, reporter.upgrade()) {
                seen.set(seen.get() + 1);
                client.region_heartbeat(pdpb::RegionHeartbeatRequest {
                    region: Some(region.clone()),
                    leader: region.peers.first().copied(),
                    term: 6,
                    ..Default::default()
                });
            }
        });
        loop {
            if let Ok(Some((_, Some(_)))) = client.region("".into()).await {
                regions.set(regions.get() + 1);
            }
            executor::sleep(Duration::from_millis(100)).await;
        }
    });
    for round in 1..4 {
        found.set(0);
        assert!(
            sim.run_until(Duration::from_secs(30), || connected.get() >= round && found.get() > 3),
            "round {round}"
        );
        sim.kill(pd);
        sim.run_for(Duration::from_millis(300));
        start_pd(&sim, pd);
    }
}

#[test]
fn idle_heartbeat_stream_gets_a_keepalive_every_minute() {
    let (sim, pd, client) = world(6);
    start_pd(&sim, pd);
    let (alive, others) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
    let (seen, wrong) = (Rc::clone(&alive), Rc::clone(&others));
    sim.spawn_on(client, async move {
        let client = PdClient::connect(&[ADDRESS.to_owned()], ChannelConfig::default()).await.expect("a leader");
        client.listen(move |event| match event {
            PdEvent::Connected => {}
            PdEvent::Operator(response)
                if response.region_id == 0 && response.header.as_ref().is_some_and(|h| h.error.is_none()) =>
            {
                seen.set(seen.get() + 1);
            }
            PdEvent::Operator(_) => wrong.set(wrong.get() + 1),
        });
        std::future::pending::<()>().await;
    });
    sim.run_for(Duration::from_secs(200));
    assert_eq!((alive.get(), others.get()), (3, 0));
}
