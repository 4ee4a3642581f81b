//! A client that takes timestamps from a wrong clock, and passes values as split keys. It aims at the regions of the
//! other workloads, whose checks detect any harm.

use std::cell::Cell;
use std::rc::Rc;
use std::slice;

use base::keys::BOUND_BYTES_MAX;
use base::{Prng, TimeStamp};
use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::draw_table_key;
use super::requests::{RpcError, RpcFaults, TxnClient};
use super::scenarios::one_pc_prewrite;
use crate::sim::Feature;
use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::workload::{Blocked, History, count};

/// Within the drift that TiDB may have, and longer than a request can be under way.
const AHEAD: u64 = TimeStamp::from_millis(50_000).0;

pub(in crate::sim) async fn run(mut prng: Prng, history: Rc<History>, stop: Rc<Cell<bool>>) {
    let client = TxnClient::new(PD_ENDPOINTS, prng.next_u64(), RpcFaults::default(), &Rc::default());
    while !stop.get() {
        client.pause(1000).await;
        let is_table = history.plan.has(Feature::Tables) && prng.one_in(2);
        let key = if is_table { draw_table_key(&history.plan, &mut prng) } else { checkers::keys::hot() };
        if history.blocked.get() == Blocked::Nothing {
            // Most requests are refused.
            drop(make_mistake(&client, &key).await);
        }
    }
    count(&history.workers_done);
}

async fn make_mistake(client: &TxnClient, key: &Bytes) -> Result<(), RpcError> {
    let now = client.timestamp().await?;
    let (ahead, nanoseconds) = (now + AHEAD, TimeStamp(now).millis() * 1_000_000);
    match client.below(8) {
        0 | 1 => {
            let scan = kv::ScanLockRequest { max_version: ahead, limit: 1, ..Default::default() };
            client.probe(key, &scan, None).await?;
        }
        2 | 3 => {
            let check = kv::CheckTxnStatusRequest {
                primary_key: key.clone(),
                lock_ts: now,
                current_ts: ahead,
                ..Default::default()
            };
            client.probe(key, &check, None).await?;
        }
        4 => {
            let get = kv::GetRequest { key: key.clone(), version: nanoseconds, ..Default::default() };
            client.probe(key, &get, None).await?;
        }
        5 => {
            let write =
                kv::PrewriteRequest { min_commit_ts: nanoseconds, ..one_pc_prewrite(slice::from_ref(key), now) };
            assert_eq!(client.probe(key, &write, None).await?.one_pc_commit_ts, 0, "a commit in the far future");
        }
        _ => {
            let padding = vec![b'!'; if client.one_in(2) { BOUND_BYTES_MAX } else { 3000 }];
            let split_keys = vec![[&key[..], &padding].concat().into()];
            let split = client.probe(key, &kv::SplitRegionRequest { split_keys, ..Default::default() }, None).await?;
            assert!(split.regions.iter().all(|region| region.end_key.len() <= BOUND_BYTES_MAX), "a bound is too long");
            base::rare::reached("split at a long key");
        }
    }
    Ok(())
}
