//! What the transactional API offers, asked through the third-party crate `tikv-client` while regions change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use basalt_wire::certificates::secured;
use base::Prng;
use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{CheckLevel, Config, Key, KvPair, RetryOptions, Transaction, TransactionClient, TransactionOptions};
use tokio::task::JoinHandle;

/// Accounts of the bank.
pub(crate) const ACCOUNTS: u32 = 100;
pub(super) const OPENING_BALANCE: i64 = 1000;
/// Reads of the whole bank in the end, each of which the client tries for a second or more.
const SNAPSHOT_TRIES: u32 = 20;

/// A client of the cluster whose placement driver is at `pd`.
pub(crate) async fn client(pd: &str) -> TransactionClient {
    let config = secured(Config::default().with_timeout(Duration::from_secs(10)));
    TransactionClient::new_with_config(vec![pd.to_string()], config).await.expect("a client")
}

/// Optimistic, in two phases; one that is dropped says nothing.
pub(crate) fn optimistic() -> TransactionOptions {
    TransactionOptions::new_optimistic().drop_check(CheckLevel::None)
}

/// With locks from the start; one that is dropped says nothing.
pub(crate) fn pessimistic() -> TransactionOptions {
    TransactionOptions::new_pessimistic().drop_check(CheckLevel::None)
}

/// One of the ways in which a transaction commits, by number.
fn style(number: u64) -> TransactionOptions {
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

pub(super) fn balance(value: &[u8]) -> i64 {
    std::str::from_utf8(value).expect("text").parse().expect("a number")
}

pub(crate) fn pairs(found: impl Iterator<Item = KvPair>) -> Vec<(Vec<u8>, Vec<u8>)> {
    found.map(|pair| (pair.0.into(), pair.1)).collect()
}

/// Opens all accounts in transactions of ten.
pub(crate) async fn open_bank(client: &TransactionClient) {
    for first in (0..ACCOUNTS).step_by(10) {
        let mut txn = client.begin_with_options(style(u64::from(first))).await.expect("a transaction");
        for i in first..first + 10 {
            txn.put(account(i), OPENING_BALANCE.to_string()).await.expect("buffered");
        }
        txn.commit().await.expect("nobody else is here");
    }
}

/// Moves money between two accounts; an error says that perhaps nothing was done.
async fn transfer(client: &TransactionClient, prng: &mut Prng) -> tikv_client::Result<()> {
    let (from, to) = (prng.below(u64::from(ACCOUNTS)) as u32, prng.below(u64::from(ACCOUNTS)) as u32);
    if from == to {
        return Ok(());
    }
    let amount = prng.below(50) as i64;
    let mut txn = client.begin_with_options(style(prng.next_u64())).await?;
    let moved = move_money(&mut txn, from, to, amount).await;
    if moved.is_err() {
        // What a commit left open is resolved by whoever meets it.
        let _ = txn.rollback().await;
    }
    moved
}

async fn move_money(txn: &mut Transaction, from: u32, to: u32, amount: i64) -> tikv_client::Result<()> {
    let source = balance(&txn.get(account(from)).await?.expect("an open account"));
    let target = balance(&txn.get(account(to)).await?.expect("an open account"));
    txn.put(account(from), (source - amount).to_string()).await?;
    txn.put(account(to), (target + amount).to_string()).await?;
    txn.commit().await.map(drop)
}

/// All accounts in one snapshot, in which nothing is lost and nothing is made; `None` if it could not be read.
async fn look(client: &TransactionClient, reverse: bool) -> Option<Vec<i64>> {
    let now = client.current_timestamp().await.ok()?;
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
    assert_eq!(
        balances.iter().sum::<i64>(),
        i64::from(ACCOUNTS) * OPENING_BALANCE,
        "money was lost or made: {balances:?}"
    );
    Some(balances)
}

/// Looks at the whole bank, in both directions at a time, until it is `done`. Counts the looks.
pub(super) fn keep_looking(client: &TransactionClient, done: &Arc<AtomicBool>) -> [JoinHandle<u64>; 2] {
    [false, true].map(|reverse| {
        let (client, done) = (client.clone(), done.clone());
        tokio::spawn(async move {
            let mut looks = 0;
            while !done.load(Ordering::Relaxed) {
                looks += u64::from(look(&client, reverse).await.is_some());
            }
            looks
        })
    })
}

/// All accounts when nobody moves money any more.
pub(super) async fn last_look(client: &TransactionClient, reverse: bool) -> Vec<i64> {
    for _ in 0..SNAPSHOT_TRIES {
        if let Some(balances) = look(client, reverse).await {
            return balances;
        }
        // This client does not end another one's async commit by itself, and one may have given up in the middle of it.
        if let Ok(now) = client.current_timestamp().await {
            let _ = client.cleanup_locks(.., &now, ResolveLocksOptions::default()).await;
        }
    }
    panic!("the bank cannot be read");
}

/// Opens a bank and [uses](use_bank) it for a while.
pub(crate) async fn run_bank(pd: &str, lasts: Duration) -> (u64, u64) {
    let client = client(pd).await;
    open_bank(&client).await;
    use_bank(client, tokio::time::sleep(lasts)).await
}

/// Clients move money until it is `over`, others look at the whole bank. Answers how many transfers were done and how many
/// snapshots were seen.
pub(crate) async fn use_bank(client: TransactionClient, over: impl Future<Output = ()>) -> (u64, u64) {
    let done = Arc::new(AtomicBool::new(false));
    let looks = keep_looking(&client, &done);
    let transfers = (0..6).map(|seed| {
        let (client, done) = (client.clone(), done.clone());
        tokio::spawn(async move {
            let (mut prng, mut transfers) = (Prng::new(seed), 0);
            while !done.load(Ordering::Relaxed) {
                transfers += u64::from(transfer(&client, &mut prng).await.is_ok());
            }
            transfers
        })
    });
    let transfers: Vec<_> = transfers.collect();
    over.await;
    done.store(true, Ordering::Relaxed);
    let counts = (count(transfers).await, count(looks).await);
    for reverse in [false, true] {
        last_look(&client, reverse).await;
    }
    counts
}

/// What clients of the bank have counted in all.
pub(super) async fn count(clients: impl IntoIterator<Item = JoinHandle<u64>>) -> u64 {
    let mut all = 0;
    for client in clients {
        all += client.await.expect("a client of the bank");
    }
    all
}

/// Fails at once where another transaction is in the way.
pub(crate) fn impatient() -> TransactionOptions {
    optimistic().retry_options(RetryOptions::none())
}

/// A key as the client's functions take it.
pub(crate) fn name(key: &str) -> Key {
    key.to_owned().into()
}
