//! Submits random operators to PD over HTTP: leader transfers, conf changes, splits and merges.

use std::cell::Cell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use executor::io::{AsyncReadExt as _, AsyncWriteExt as _};
use executor::net::TcpStream;
use proto::metapb;

use super::pd_group::{PD_ENDPOINTS, PD_MACHINES, pd_address};
use super::workload::{Blocked, History, count};
use super::{Feature, Plan};
use crate::client::Client;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Submits random operators at intervals of up to `pause`.
pub(super) async fn run(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>, pause: Duration, plan: Plan) {
    let (client, mut prng) = (Client::new(PD_ENDPOINTS), Prng::new(seed));
    while !stop.get() {
        executor::sleep(Duration::from_nanos(prng.below(pause.as_nanos() as u64 + 1))).await;
        let (Ok(regions), Ok(stores)) = (client.pd.regions().await, client.pd.store_ids().await) else { continue };
        if regions.is_empty() || stores.is_empty() || history.blocked.get() != Blocked::Nothing {
            continue;
        }
        let operator = draw_operator(&mut prng, &regions, &stores, plan);
        if submit(&operator).await {
            count(&history.operators);
        }
    }
    count(&history.workers_done);
}

/// Returns a random operator as JSON. PD rejects invalid ones.
fn draw_operator(prng: &mut Prng, regions: &[metapb::Region], stores: &[u64], plan: Plan) -> String {
    let mut draw_index = |count: usize| prng.below(count as u64) as usize;
    let index = draw_index(regions.len());
    let (region, next) = (&regions[index], &regions[(index + 1) % regions.len()]);
    let id = region.id;
    let store = stores[draw_index(stores.len())];
    let peer_store = region.peers[draw_index(region.peers.len())].store_id;
    match draw_index(if plan.merges { 10 } else { 8 }) {
        0..=2 => transfer_leader(id, peer_store),
        // The peer could be the last intact one.
        3 if !plan.has(Feature::SstCorruption) => {
            format!(r#"{{"name":"remove-peer","region_id":{id},"store_id":{peer_store}}}"#)
        }
        4 => format!(r#"{{"name":"add-peer","region_id":{id},"store_id":{store}}}"#),
        5 => {
            format!(r#"{{"name":"transfer-peer","region_id":{id},"from_store_id":{peer_store},"to_store_id":{store}}}"#)
        }
        6 => format!(r#"{{"name":"scatter-region","region_id":{id}}}"#),
        8 => merge(id, next.id),
        9 => merge(next.id, id),
        _ => {
            // A split at an existing bound only times out, so few are drawn.
            let is_new = |key: &Vec<u8>| regions.iter().all(|region| region.start_key != *key);
            let key = (0..3).map(|_| plan.draw_bound(prng)).find(is_new).unwrap_or_else(|| plan.draw_bound(prng));
            let owner = regions.iter().find(|region| base::keys::contains(&region.start_key, &region.end_key, &key));
            split(owner.filter(|_| plan.is_mixed()).map_or(id, |region| region.id), &key)
        }
    }
}

pub(super) fn transfer_leader(region: u64, store: u64) -> String {
    format!(r#"{{"name":"transfer-leader","region_id":{region},"to_store_id":{store}}}"#)
}

pub(super) fn merge(source: u64, target: u64) -> String {
    format!(r#"{{"name":"merge-region","source_region_id":{source},"target_region_id":{target}}}"#)
}

/// Returns the operator that splits a region at an encoded key.
pub(super) fn split(region: u64, key: &[u8]) -> String {
    split_at_all(region, &[key.to_vec()])
}

/// Returns the operator that splits a region at several encoded keys.
pub(super) fn split_at_all(region: u64, keys: &[Vec<u8>]) -> String {
    let keys: Vec<String> = keys.iter().map(|key| hex(key)).collect();
    format!(r#"{{"name":"split-region","region_id":{region},"policy":"usekey","keys":{keys:?}}}"#)
}

pub(super) fn hex(key: &[u8]) -> String {
    key.iter().fold(String::new(), |mut hex, byte| {
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
        hex
    })
}

/// Submits an operator. Returns whether PD accepted it.
pub(super) async fn post(body: &str) -> std::io::Result<bool> {
    http_request("POST /pd/api/v1/operators", body).await
}

/// Like [`post`], but takes an error or a timeout for a refusal.
pub(super) async fn submit(body: &str) -> bool {
    matches!(executor::timeout(TIMEOUT, post(body)).await, Ok(Ok(true)))
}

/// Changes PD's configuration. Returns whether PD accepted the change.
pub(super) async fn configure(body: &str) -> std::io::Result<bool> {
    http_request("POST /pd/api/v1/config", body).await
}

/// Cancels all pending operators, which PD could otherwise run minutes later.
pub(super) async fn cancel_all() -> std::io::Result<bool> {
    http_request("DELETE /pd/api/v1/operators", "").await
}

pub(super) async fn remove_pd_member(name: &str) -> std::io::Result<bool> {
    http_request(&format!("DELETE /pd/api/v1/members/name/{name}"), "").await
}

/// Connects to the first running PD member. Any member forwards requests to the leader.
async fn connect() -> std::io::Result<TcpStream> {
    for index in 0..PD_MACHINES - 1 {
        if let Ok(stream) = TcpStream::connect(pd_address(index)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(pd_address(PD_MACHINES - 1)).await
}

/// Returns whether the response has status 200.
pub(super) async fn http_request(target: &str, body: &str) -> std::io::Result<bool> {
    Ok(http_status(target, body).await? == *b"200")
}

/// Returns the digits of the response's status.
pub(super) async fn http_status(target: &str, body: &str) -> std::io::Result<[u8; 3]> {
    let mut stream = connect().await?;
    let length = body.len();
    let request =
        format!("{target} HTTP/1.1\r\nHost: pd\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut response = [0; 12];
    stream.read_exact(&mut response).await?;
    let [.., first, second, third] = response;
    Ok([first, second, third])
}
