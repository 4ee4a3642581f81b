//! A thousand transactions contend for one key through plain gRPC. All of them acquire it, roughly oldest first.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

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
/// Attempts per client. Each waits up to a second, and the whole queue drains in well under a minute.
const TRIES: usize = 120;
/// How far most clients may be from their position in timestamp order. A client whose wait has just timed out is not in
/// the queue until it retries, so younger clients overtake it. Clients that started waiting together time out together.
const DISPLACEMENT_MAX: usize = 50;

struct HotKey {
    key: Bytes,
    context: kv::Context,
}

impl HotKey {
    async fn lock(&self, store: &Rpc, start_ts: u64) -> bool {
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
        assert_eq!(response.region_error, None);
        match &response.errors[..] {
            [] => true,
            [error] => {
                assert!(error.locked.is_some(), "{error:?}");
                false
            }
            _ => panic!("several errors for one key: {:?}", response.errors),
        }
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
    with_node(2, "", async |node| {
        let key = bytes("hot");
        let context = node.context(&key).await;
        let mut stores = Vec::new();
        for _ in 0..CONNECTIONS {
            stores.push(Rpc::connect(node.cluster.address).await);
        }
        let hot = Rc::new(HotKey { key, context });
        assert!(hot.lock(&stores[0], 1).await, "the key must be free");
        let (order, holders, all) = (Rc::new(RefCell::new(Vec::new())), Rc::new(Cell::new(0)), LocalSet::new());
        for client in 0..CLIENTS {
            let (hot, order, holders) = (hot.clone(), order.clone(), holders.clone());
            let store = stores[client % CONNECTIONS].clone();
            all.spawn_local(async move {
                let start_ts = FIRST + client as u64;
                for _ in 0..TRIES {
                    if hot.lock(&store, start_ts).await {
                        assert_eq!(holders.replace(1), 0, "two transactions hold the key");
                        order.borrow_mut().push(client);
                        // A second holder, if there were one, gets to run here.
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        holders.set(0);
                        return hot.unlock(&store, start_ts).await;
                    }
                }
                panic!("client {client} never acquired the key");
            });
        }
        let release = async {
            while node.cluster.metric("basalt_service_lock_waits") < CLIENTS as u64 / 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            hot.unlock(&stores[0], 1).await;
        };
        all.run_until(release).await;
        all.await;
        let order = order.take();
        assert_eq!(order.len(), CLIENTS);
        let passed_over = order
            .iter()
            .enumerate()
            .filter(|(position, client)| position.abs_diff(**client) > DISPLACEMENT_MAX)
            .count();
        println!("{passed_over} of {CLIENTS} clients were more than {DISPLACEMENT_MAX} positions out of order");
        assert!(passed_over < CLIENTS / 10, "{order:?}");
        assert_eq!(node.cluster.metric("basalt_service_lock_waits"), 0);
    });
}
