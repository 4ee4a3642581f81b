//! What operators ask of the placement driver at any time: leaders handed over, members added and removed, splits, merges.

use std::cell::Cell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use executor::io::{AsyncReadExt as _, AsyncWriteExt as _};
use executor::net::TcpStream;
use proto::metapb;

use super::Plan;
use super::pd_group::{PD_ENDPOINTS, PD_MACHINES, pd_address};
use super::workload::{History, Hush, count};
use crate::client::Client;

/// How long the answer may take.
const LIMIT: Duration = Duration::from_secs(2);

/// Orders something every now and then, up to `pause` apart.
pub(super) async fn run(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>, pause: Duration, plan: Plan) {
    let (client, mut prng) = (Client::new(PD_ENDPOINTS), Prng::new(seed));
    while !stop.get() {
        executor::sleep(Duration::from_nanos(prng.below(pause.as_nanos() as u64 + 1))).await;
        let (Ok(regions), Ok(stores)) = (client.pd.regions().await, client.pd.store_ids().await) else { continue };
        if regions.is_empty() || stores.is_empty() || history.hush.get() != Hush::Nothing {
            continue;
        }
        let order = order(&mut prng, &regions, &stores, plan);
        if let Ok(Ok(true)) = executor::timeout(LIMIT, post(&order)).await {
            count(&history.orders);
        }
    }
    count(&history.workers_done);
}

/// An order in JSON. The placement driver refuses those that make no sense.
fn order(prng: &mut Prng, regions: &[metapb::Region], stores: &[u64], plan: Plan) -> String {
    let mut any = |count: usize| prng.below(count as u64) as usize;
    let at = any(regions.len());
    let (region, next) = (&regions[at], &regions[(at + 1) % regions.len()]);
    let id = region.id;
    let store = stores[any(stores.len())];
    let member = region.peers[any(region.peers.len())].store_id;
    match any(if plan.merges { 10 } else { 8 }) {
        0..=2 => format!(r#"{{"name":"transfer-leader","region_id":{id},"to_store_id":{member}}}"#),
        3 => format!(r#"{{"name":"remove-peer","region_id":{id},"store_id":{member}}}"#),
        4 => format!(r#"{{"name":"add-peer","region_id":{id},"store_id":{store}}}"#),
        5 => {
            format!(r#"{{"name":"transfer-peer","region_id":{id},"from_store_id":{member},"to_store_id":{store}}}"#)
        }
        6 => format!(r#"{{"name":"scatter-region","region_id":{id}}}"#),
        8 => format!(r#"{{"name":"merge-region","source_region_id":{id},"target_region_id":{}}}"#, next.id),
        9 => format!(r#"{{"name":"merge-region","source_region_id":{},"target_region_id":{id}}}"#, next.id),
        _ => {
            let key = match plan.txn {
                false => format!("key-{:05}", any(150)).into_bytes(),
                true => base::codec::memcomparable(format!("{:02}-", any(100)).as_bytes()),
            };
            split(id, &key)
        }
    }
}

/// The order to split a region at a stored key.
pub(super) fn split(region: u64, key: &[u8]) -> String {
    let hex = key.iter().fold(String::new(), |mut hex, byte| {
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
        hex
    });
    format!(r#"{{"name":"split-region","region_id":{region},"policy":"usekey","keys":["{hex}"]}}"#)
}

/// Whether the placement driver takes it.
pub(super) async fn post(body: &str) -> std::io::Result<bool> {
    ask("POST /pd/api/v1/operators", body).await
}

/// Takes back what was ordered and is not done yet. The placement driver may carry an order out minutes later.
pub(super) async fn take_back() -> std::io::Result<bool> {
    ask("DELETE /pd/api/v1/operators", "").await
}

/// Asks for the removal of the PD member with this name.
pub(super) async fn remove_pd_member(name: &str) -> std::io::Result<bool> {
    ask(&format!("DELETE /pd/api/v1/members/name/{name}"), "").await
}

/// Connects to the first PD member that runs. Any of them passes a request on to the leader.
async fn connect() -> std::io::Result<TcpStream> {
    for at in 0..PD_MACHINES - 1 {
        if let Ok(stream) = TcpStream::connect(pd_address(at)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(pd_address(PD_MACHINES - 1)).await
}

/// Whether the answer is that all went well.
async fn ask(what: &str, body: &str) -> std::io::Result<bool> {
    let mut stream = connect().await?;
    let length = body.len();
    let request = format!("{what} HTTP/1.1\r\nHost: pd\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).await?;
    Ok(answer.ends_with(b" 200"))
}
