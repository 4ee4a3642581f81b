//! The client workloads and their checks.

use super::world::{SLOTS, address, addresses};
use crate::simulated::first_region;
use crate::simulated::rpc::{Kv, http_request, watch_from};
use pd_client::PdClient;
use proto::metapb;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// The responses that clients have observed. It lives outside the simulated machines, so it survives crashes.
#[derive(Default)]
pub(crate) struct Observed {
    pub(crate) timestamps: Cell<u64>,
    pub(crate) writes: Cell<u64>,
    pub(crate) events: Cell<u64>,
    pub(crate) removed: Cell<u64>,
    /// The highest timestamp that any client received.
    highest: Cell<u64>,
    /// Maps each batch's first timestamp to its last.
    batches: RefCell<BTreeMap<u64, u64>>,
    ids: RefCell<BTreeSet<u64>>,
    /// For each key, the smallest value that a read may return and the largest that may have been written.
    keys: RefCell<BTreeMap<String, (u64, u64)>>,
    stores: RefCell<BTreeSet<u64>>,
    /// The last acknowledged and the last attempted value of the setting.
    setting: Cell<(u64, u64)>,
}

async fn connect() -> PdClient {
    loop {
        if let Ok(client) = PdClient::connect(&addresses(), net::ChannelConfig::default()).await {
            return client;
        }
    }
}

/// Checks that a timestamp is higher than every one that any client received before the request.
pub(crate) async fn take_timestamps(observed: Rc<Observed>) {
    let client = connect().await;
    loop {
        let count = executor::with_rng(|prng| 1 + prng.below(1_000) as u32);
        let before = observed.highest.get();
        if let Ok(largest) = client.timestamps(count).await {
            let first = largest - u64::from(count) + 1;
            assert!(first > before, "{first} was allocated after {before}");
            let mut batches = observed.batches.borrow_mut();
            let overlaps = batches.range(..=largest).next_back().is_some_and(|(_, last)| *last >= first);
            assert!(!overlaps, "{first} to {largest} were allocated before");
            batches.insert(first, largest);
            observed.highest.set(observed.highest.get().max(largest));
            observed.timestamps.set(observed.timestamps.get() + 1);
        }
        executor::sleep(Duration::from_millis(10)).await;
    }
}

pub(crate) async fn take_ids(observed: Rc<Observed>) {
    let client = connect().await;
    loop {
        if let Ok(id) = client.alloc_id().await {
            assert!(observed.ids.borrow_mut().insert(id), "id {id} was allocated before");
        }
        executor::sleep(Duration::from_millis(35)).await;
    }
}

/// Writes increasing values to its own keys. A key is abandoned after a write with an unknown outcome.
pub(crate) async fn write_keys(observed: Rc<Observed>, writer: u64) {
    let kv = Kv::new(addresses());
    let mut names = 0;
    let mut keys: Vec<String> = Vec::new();
    loop {
        while keys.len() < 5 {
            names += 1;
            keys.push(format!("/k/{writer}/{names}"));
        }
        let index = executor::with_rng(|prng| prng.below(5) as usize);
        let key = keys[index].clone();
        let (_, tried) = observed.keys.borrow().get(&key).copied().unwrap_or_default();
        let value = tried + 1;
        observed.keys.borrow_mut().entry(key.clone()).or_default().1 = value;
        match kv.put(&key, value).await {
            Ok(()) => {
                raise(&observed, &key, value);
                observed.writes.set(observed.writes.get() + 1);
            }
            Err(_) => {
                keys.swap_remove(index);
                executor::sleep(Duration::from_millis(30)).await;
            }
        }
        executor::sleep(Duration::from_millis(8)).await;
    }
}

fn raise(observed: &Observed, key: &str, value: u64) {
    let mut keys = observed.keys.borrow_mut();
    let least = &mut keys.get_mut(key).expect("it was written to").0;
    *least = (*least).max(value);
}

/// Reads the writers' keys and checks that no read returns less than was observed before it started.
pub(crate) async fn read_keys(observed: Rc<Observed>) {
    let kv = Kv::new(addresses());
    loop {
        let known = observed.keys.borrow().len() as u64;
        let nth = executor::with_rng(|prng| prng.below(known.min(12)) as usize);
        let chosen = observed.keys.borrow().iter().rev().nth(nth).map(|(key, (least, _))| (key.clone(), *least));
        if let Some((key, least)) = chosen
            && let Some(found) = kv.get(&key).await
        {
            let tried = observed.keys.borrow()[&key].1;
            assert!(found >= least && found <= tried, "key {key} has {found}, not {least} to {tried}");
            raise(&observed, &key, found);
        }
        executor::sleep(Duration::from_millis(12)).await;
    }
}

/// Watches the writers' keys on one member after another, resuming as etcd's client does. Each key's versions must
/// arrive once and in order.
pub(crate) async fn watch_keys(observed: Rc<Observed>) {
    let (mut start_revision, mut versions) = (1, BTreeMap::new());
    for address in addresses().into_iter().cycle() {
        executor::sleep(Duration::from_millis(100)).await;
        let Some(mut responses) = watch_from(address, start_revision).await else { continue };
        while let Ok(Some(response)) = responses.next().await {
            assert!(!response.canceled, "{response:?}");
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                assert_eq!(versions.insert(kv.key.clone(), kv.version).unwrap_or(0) + 1, kv.version, "{kv:?}");
                start_revision = kv.mod_revision + 1;
                observed.events.set(observed.events.get() + 1);
            }
        }
    }
}

pub(crate) async fn register_stores(observed: Rc<Observed>) {
    let client = connect().await;
    while !client.is_bootstrapped().await.unwrap_or(false) {
        drop(client.bootstrap(store(1), first_region()).await);
    }
    observed.stores.borrow_mut().insert(1);
    for id in 2..u64::MAX {
        if client.put_store(store(id), None).await.is_ok() {
            observed.stores.borrow_mut().insert(id);
        }
        executor::sleep(Duration::from_millis(400)).await;
    }
}

fn store(id: u64) -> metapb::Store {
    metapb::Store { id, address: format!("10.1.0.1:{id}"), version: "8.1.0".into(), ..metapb::Store::default() }
}

/// Changes a setting through random members.
pub(crate) async fn change_settings(observed: Rc<Observed>) {
    for value in 1..u64::MAX {
        let (acknowledged, _) = observed.setting.get();
        observed.setting.set((acknowledged, value));
        let index = executor::with_rng(|prng| prng.below(SLOTS as u64) as usize);
        let body = format!("{{\"leader-schedule-limit\": {value}}}");
        let response = http_request(&address(index), "POST", "/pd/api/v1/config", &body).await;
        if response.is_some_and(|(status, _)| status == 200) {
            observed.setting.set((value, value));
        } else {
            // The request may still be in flight. Wait until it has applied or failed before sending a newer one.
            executor::sleep(Duration::from_secs(4)).await;
        }
        executor::sleep(Duration::from_millis(300)).await;
    }
}

/// Reads all acknowledged writes back from the leader.
pub(crate) async fn check_all(observed: Rc<Observed>, members: Vec<usize>) {
    let kv = Kv::new(addresses());
    let keys = observed.keys.borrow().clone();
    for (key, (least, tried)) in keys {
        let found = loop {
            match kv.get(&key).await {
                Some(found) => break found,
                None => executor::sleep(Duration::from_millis(50)).await,
            }
        };
        assert!(found >= least && found <= tried, "key {key} has {found}, not {least} to {tried}");
    }
    let client = connect().await;
    let stores = loop {
        if let Ok(stores) = client.stores().await {
            break stores.iter().map(|store| store.id).collect::<BTreeSet<_>>();
        }
    };
    let lost: Vec<u64> = observed.stores.borrow().difference(&stores).copied().collect();
    assert!(lost.is_empty(), "stores {lost:?} were acknowledged but are missing");
    let id = client.alloc_id().await.expect("an id");
    assert!(!observed.ids.borrow().contains(&id), "id {id} was allocated before");
    check_setting(&observed, &members).await;
}

async fn check_setting(observed: &Observed, members: &[usize]) {
    let (acknowledged, tried) = observed.setting.get();
    for index in members.iter().copied() {
        let found = loop {
            if let Some((200, body)) = http_request(&address(index), "GET", "/pd/api/v1/config/schedule", "").await {
                let body: serde_json::Value = serde_json::from_str(&body).expect("JSON");
                break body["leader-schedule-limit"].as_u64().expect("a number");
            }
            executor::sleep(Duration::from_millis(50)).await;
        };
        let default = pd_core::schedule::ScheduleConfig::default().leader_schedule_limit;
        let is_possible = (acknowledged..=tried).contains(&found) || acknowledged == 0 && found == default;
        assert!(is_possible, "the setting is {found}, not {acknowledged} to {tried}");
    }
}
