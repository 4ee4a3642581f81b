//! Transaction helpers and a bank workload on `tikv-client`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use basalt_wire::certificates::with_shared_tls;
use basalt_wire::process::wait_for;
use base::Prng;
use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{
    Backoff, CheckLevel, Config, Key, KvPair, RetryOptions, Timestamp, Transaction, TransactionClient,
    TransactionOptions,
};
use tokio::task::{JoinHandle, JoinSet};

/// The client's error is too large to pass by value.
pub(crate) type Result<T> = std::result::Result<T, Box<tikv_client::Error>>;

/// Number of accounts.
pub(crate) const ACCOUNTS: u32 = 100;
pub(super) const OPENING_BALANCE: i64 = 1000;
/// Attempts at the final snapshot read. The client retries each for at least a second.
const SNAPSHOT_TRIES: u32 = 20;

/// Connects a transaction client through the PD at `pd`.
pub(crate) async fn client(pd: &str) -> TransactionClient {
    let config = with_shared_tls(Config::default().with_timeout(Duration::from_secs(10)));
    TransactionClient::new_with_config(vec![pd.to_string()], config).await.expect("a client")
}

/// Retries region errors for 20 s, as client-go does. The default of 1.5 s would test the machine's speed.
pub(crate) const REGION_BACKOFF: Backoff = Backoff::no_jitter_backoff(2, 500, 47);

/// Optimistic 2PC, without the drop check.
pub(crate) fn optimistic() -> TransactionOptions {
    let retries = RetryOptions { region_backoff: REGION_BACKOFF, ..RetryOptions::default_optimistic() };
    TransactionOptions::new_optimistic().retry_options(retries).drop_check(CheckLevel::None)
}

/// Pessimistic, without the drop check.
pub(crate) fn pessimistic() -> TransactionOptions {
    let retries = RetryOptions { region_backoff: REGION_BACKOFF, ..RetryOptions::default_pessimistic() };
    TransactionOptions::new_pessimistic().retry_options(retries).drop_check(CheckLevel::None)
}

/// Selects a commit protocol by number.
fn commit_protocol(number: u64) -> TransactionOptions {
    match number % 4 {
        0 => optimistic(),
        1 => optimistic().use_async_commit(),
        2 => optimistic().try_one_pc(),
        _ => optimistic().use_async_commit().try_one_pc(),
    }
}

pub(crate) fn account(i: u32) -> Vec<u8> {
    format!("account-{i:04}").into_bytes()
}

pub(crate) fn balance(value: &[u8]) -> i64 {
    std::str::from_utf8(value).expect("text").parse().expect("a number")
}

pub(crate) fn pairs(found: impl Iterator<Item = KvPair>) -> Vec<(Vec<u8>, Vec<u8>)> {
    found.map(|pair| (pair.0.into(), pair.1)).collect()
}

/// Opens all accounts in transactions of ten.
pub(crate) async fn open_bank(client: &TransactionClient) {
    for first in (0..ACCOUNTS).step_by(10) {
        let mut txn = client.begin_with_options(commit_protocol(u64::from(first))).await.expect("a transaction");
        for i in first..first + 10 {
            txn.put(account(i), OPENING_BALANCE.to_string()).await.expect("buffered");
        }
        txn.commit().await.expect("no conflict");
    }
}

/// Transfers money between two accounts. After an error, the outcome is unknown.
async fn transfer(client: &TransactionClient, prng: &mut Prng) -> Result<()> {
    let from = prng.below(ACCOUNTS.into()) as u32;
    let to = (from + 1 + prng.below(u64::from(ACCOUNTS) - 1) as u32) % ACCOUNTS;
    let amount = prng.below(50) as i64;
    let mut txn = client.begin_with_options(commit_protocol(prng.next_u64())).await?;
    let result = move_money(&mut txn, from, to, amount).await;
    if result.is_err() {
        // Other transactions resolve any locks that remain.
        let _ = txn.rollback().await;
    }
    result
}

async fn move_money(txn: &mut Transaction, from: u32, to: u32, amount: i64) -> Result<()> {
    let source = balance(&txn.get(account(from)).await?.expect("an open account"));
    let target = balance(&txn.get(account(to)).await?.expect("an open account"));
    txn.put(account(from), (source - amount).to_string()).await?;
    txn.put(account(to), (target + amount).to_string()).await?;
    txn.commit().await?;
    Ok(())
}

/// Requests a timestamp with a timeout. `tikv-client` sets none, and may wait forever once PD's leader has died. Only a
/// new client recovers from that.
pub(crate) async fn timestamp(client: &TransactionClient) -> Result<Timestamp> {
    let timed_out = |_| tikv_client::Error::StringError("timed out waiting for a timestamp".into());
    Ok(tokio::time::timeout(Duration::from_secs(5), client.current_timestamp()).await.map_err(timed_out)??)
}

/// Returns a timestamp, or `None` after an error or a timeout.
pub(crate) async fn try_timestamp(client: &TransactionClient) -> Option<u64> {
    Some(tikv_client::TimestampExt::version(&timestamp(client).await.ok()?))
}

/// Reads all balances in one snapshot and checks their total. Returns `None` if the read fails.
async fn read_balances(client: &TransactionClient, reverse: bool) -> Option<Vec<i64>> {
    let now = timestamp(client).await.ok()?;
    let mut snapshot = client.snapshot(now, optimistic().read_only());
    let range = account(0)..account(ACCOUNTS);
    let all = match reverse {
        false => pairs(snapshot.scan(range, ACCOUNTS + 10).await.ok()?),
        true => pairs(snapshot.scan_reverse(range, ACCOUNTS + 10).await.ok()?),
    };
    assert_eq!(all.len(), ACCOUNTS as usize, "no account is lost");
    let mut balances: Vec<i64> = all.iter().map(|(_, value)| balance(value)).collect();
    if reverse {
        balances.reverse();
    }
    assert_eq!(balances.iter().sum::<i64>(), i64::from(ACCOUNTS) * OPENING_BALANCE, "wrong total: {balances:?}");
    Some(balances)
}

/// What the clients of a bank have completed, and whether they must stop.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) transfers: AtomicU64,
    snapshots: AtomicU64,
    pub(crate) done: AtomicBool,
}

impl Progress {
    /// Blocks until the clients have completed this many further transfers and snapshot reads.
    pub(crate) fn wait_for_more(&self, transfers: u64, snapshots: u64) {
        let goals = [(&self.transfers, transfers), (&self.snapshots, snapshots)];
        let goals = goals.map(|(count, more)| (count, count.load(Ordering::Relaxed) + more));
        let is_reached = || goals.iter().all(|(count, goal)| count.load(Ordering::Relaxed) >= *goal);
        wait_for(&format!("{transfers} transfers and {snapshots} snapshots"), is_reached);
    }
}

/// Spawns a forward and a reverse reader of all accounts. Each returns its number of snapshots.
pub(crate) fn spawn_readers(client: &TransactionClient, progress: &Arc<Progress>) -> [JoinHandle<u64>; 2] {
    [false, true].map(|reverse| {
        let (client, progress) = (client.clone(), progress.clone());
        tokio::spawn(async move {
            let mut snapshots = 0;
            while !progress.done.load(Ordering::Relaxed) {
                let read = u64::from(read_balances(&client, reverse).await.is_some());
                progress.snapshots.fetch_add(read, Ordering::Relaxed);
                snapshots += read;
            }
            snapshots
        })
    })
}

/// Reads all balances after the transfers have stopped.
pub(crate) async fn final_balances(client: &TransactionClient, reverse: bool) -> Vec<i64> {
    for _ in 0..SNAPSHOT_TRIES {
        if let Some(balances) = read_balances(client, reverse).await {
            return balances;
        }
        // `tikv-client` does not resolve another client's async commit on its own, and one may have been abandoned.
        if let Ok(now) = timestamp(client).await {
            let _ = client.cleanup_locks(.., &now, ResolveLocksOptions::default()).await;
        }
    }
    panic!("failed to read the final balances");
}

/// Runs transfers and snapshot reads during `scenario`, and then checks the balances.
pub(crate) async fn run_transfers(client: TransactionClient, scenario: impl FnOnce(&Progress)) {
    let progress = Arc::new(Progress::default());
    let readers = spawn_readers(&client, &progress);
    let mut writers = JoinSet::new();
    for seed in 0..6 {
        let (client, progress, mut prng) = (client.clone(), progress.clone(), Prng::new(seed));
        writers.spawn(async move {
            while !progress.done.load(Ordering::Relaxed) {
                progress.transfers.fetch_add(transfer(&client, &mut prng).await.is_ok().into(), Ordering::Relaxed);
            }
        });
    }
    tokio::task::block_in_place(|| scenario(&progress));
    progress.done.store(true, Ordering::Relaxed);
    writers.join_all().await;
    println!("{:?} transfers, {} snapshots", progress.transfers, count(readers).await);
    for reverse in [false, true] {
        final_balances(&client, reverse).await;
    }
}

/// Sums the counts that the tasks return.
pub(crate) async fn count(clients: impl IntoIterator<Item = JoinHandle<u64>>) -> u64 {
    let mut all = 0;
    for client in clients {
        all += client.await.expect("a bank task");
    }
    all
}

/// Optimistic, and fails at the first conflicting lock.
pub(crate) fn no_retries() -> TransactionOptions {
    optimistic().retry_options(RetryOptions::none())
}

/// Converts a string to a `tikv-client` key.
pub(crate) fn to_key(key: &str) -> Key {
    key.to_owned().into()
}
