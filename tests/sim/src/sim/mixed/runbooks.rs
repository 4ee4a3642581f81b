//! An administrator changes one of PD's settings or schedulers at a time, and soon undoes the change.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;

use crate::client::Client;
use crate::sim::Plan;
use crate::sim::operators::{hex, http_status};
use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::workload::{Blocked, History, count};

const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE_MAX_MS: u64 = 3000;
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Each setting, with another value and its default.
const SETTINGS: [(&str, &str, &str); 5] = [
    ("halt-scheduling", "true", "false"),
    ("leader-schedule-policy", "size", "count"),
    ("tolerant-size-ratio", "3", "0"),
    ("high-space-ratio", "0.01", "0"),
    ("enable-cross-table-merge", "false", "true"),
];

/// A method, a path under `/pd/api/v1` and a body.
type Request = (&'static str, String, String);

/// The task has its own PRNG, so that it does not change a seed's faults.
pub(super) async fn run(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>, plan: Plan) {
    let (client, mut prng) = (Client::new(PD_ENDPOINTS), Prng::new(base::hash::fold(seed, 0x4A17)));
    while !stop.get() {
        executor::sleep(Duration::from_millis(prng.below(PAUSE_MAX_MS))).await;
        let stores = client.pd.store_ids().await.unwrap_or_default();
        if stores.is_empty() || history.blocked.get() != Blocked::Nothing {
            continue;
        }
        let [change, undo] = draw(&mut prng, &stores, plan);
        if send(&change).await == Some(*b"200") {
            count(&history.operators);
        }
        executor::sleep(Duration::from_millis(prng.below(PAUSE_MAX_MS))).await;
        // A change without a response may have been made.
        while !matches!(send(&undo).await.as_ref(), Some(b"200" | b"404")) {
            executor::sleep(RETRY_AFTER).await;
        }
    }
    count(&history.workers_done);
}

/// Returns a change, and the request that undoes it.
fn draw(prng: &mut Prng, stores: &[u64], plan: Plan) -> [Request; 2] {
    let post = |path: &str, body: String| ("POST", path.to_owned(), body);
    let scheduler = |name: &str, fields: String, suffix: &str| {
        let add = post("schedulers", format!(r#"{{"name":"{name}-scheduler"{fields}}}"#));
        [add, ("DELETE", format!("schedulers/{name}-scheduler{suffix}"), String::new())]
    };
    match prng.below(7) {
        0 | 1 => {
            let store = stores[prng.below(stores.len() as u64) as usize];
            scheduler("grant-leader", format!(r#","store_id":{store}"#), "")
        }
        2 => {
            let start = if prng.one_in(2) { String::new() } else { hex(&plan.draw_bound(prng)) };
            let fields = format!(r#","range_name":"sim","format":"hex","start_key":"{start}","end_key":"""#);
            scheduler("scatter-range", fields, "-sim")
        }
        3 => scheduler("evict-slow-store", String::new(), ""),
        4 => [10, 0].map(|seconds| post("schedulers/all", format!(r#"{{"delay":{seconds}}}"#))),
        _ => {
            let (name, other, default) = SETTINGS[prng.below(SETTINGS.len() as u64) as usize];
            [other, default].map(|value| post("config", format!(r#"{{"{name}":"{value}"}}"#)))
        }
    }
}

async fn send((method, path, body): &Request) -> Option<[u8; 3]> {
    executor::timeout(TIMEOUT, http_status(&format!("{method} /pd/api/v1/{path}"), body)).await.ok()?.ok()
}
