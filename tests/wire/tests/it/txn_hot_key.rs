//! A thousand transactions contend for one key through plain gRPC. All of them acquire it, oldest first.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::common::rpc::Rpc;
use crate::common::{bytes, with_node};
use bytes::Bytes;
use proto::kvrpcpb as kv;
use tokio::task::LocalSet;

const CLIENTS: usize = 1000;
/// Number of connections that the clients share.
const CONNECTIONS: usize = 10;
/// The start timestamp of the first client.
const FIRST: u64 = 1000;
/// A client whose wait times out loses its place, so with the default the order would depend on the machine's speed.
const CONFIG: &str = "[pessimistic-txn]\nwait-for-lock-timeout = \"5m\"\n";

struct HotKey {
    key: Bytes,
    context: kv::Context,
}

impl HotKey {
    async fn lock(&self, store: &Rpc, start_ts: u64) {
        let mut mutation = kv::Mutation { key: self.key.clone(), ..Default::default() };
        mutation.set_op(kv::Op::PessimisticLock);
        let mut request = kv::PessimisticLockRequest {
            context: Some(self.context.clone()),
            mutations: vec![mutation],
            primary_lock: self.key.clone(),
            start_version: start_ts,
            for_update_ts: start_ts,
            lock_ttl: 60_000,
            is_first_lock: true,
            ..Default::default()
        };
        request.set_wake_up_mode(kv::PessimisticLockWakeUpMode::WakeUpModeForceLock);
        let response: kv::PessimisticLockResponse = store.tikv("KvPessimisticLock", &request).await;
        assert_eq!((response.region_error, response.errors), (None, Vec::new()));
    }

    async fn unlock(&self, store: &Rpc, start_ts: u64) {
        let request = kv::PessimisticRollbackRequest {
            context: Some(self.context.clone()),
            keys: vec![self.key.clone()],
            start_version: start_ts,
            for_update_ts: start_ts,
        };
        let response: kv::PessimisticRollbackResponse = store.tikv("KVPessimisticRollback", &request).await;
        assert_eq!((response.region_error, response.errors), (None, Vec::new()));
    }
}

#[test]
fn waiters_acquire_a_hot_key_oldest_first() {
    with_node(2, CONFIG, async |node| {
        let key = bytes("hot");
        let context = node.context(&key).await;
        let mut stores = Vec::new();
        for _ in 0..CONNECTIONS {
            stores.push(Rpc::connect(node.cluster.address).await);
        }
        let hot = Rc::new(HotKey { key, context });
        hot.lock(&stores[0], 1).await;
        let (order, holders, all) = (Rc::new(RefCell::new(Vec::new())), Rc::new(Cell::new(0)), LocalSet::new());
        for client in 0..CLIENTS {
            let (hot, order, holders) = (hot.clone(), order.clone(), holders.clone());
            let store = stores[client % CONNECTIONS].clone();
            all.spawn_local(async move {
                let start_ts = FIRST + client as u64;
                hot.lock(&store, start_ts).await;
                assert_eq!(holders.replace(1), 0, "two transactions hold the key");
                order.borrow_mut().push(client);
                // A second holder, if there were one, gets to run here.
                tokio::time::sleep(Duration::from_millis(1)).await;
                holders.set(0);
                hot.unlock(&store, start_ts).await;
            });
        }
        let release = async {
            let started = Instant::now();
            while node.cluster.metric("basalt_service_lock_waits") < CLIENTS as u64 {
                assert!(started.elapsed() < Duration::from_secs(60), "some clients do not wait");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            // Longer than the default timeout.
            tokio::time::sleep(Duration::from_millis(1200)).await;
            hot.unlock(&stores[0], 1).await;
        };
        all.run_until(release).await;
        all.await;
        assert_eq!(order.take(), Vec::from_iter(0..CLIENTS));
        assert_eq!(node.cluster.metric("basalt_service_lock_waits"), 0);
    });
}
