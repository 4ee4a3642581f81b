//! A bank workload that stays atomic when its calls time out and its accounts lie in several regions.
//!
//! It uses only two-phase commit, because `tikv-client` sends a one-phase commit to each region on its own. It never
//! rolls back: after a timeout the primary key may be committed, and a rollback would still remove the other key's lock.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::Prng;
use tikv_client::TransactionClient;

use crate::common::txn::{
    ACCOUNTS, Progress, Result, account, balance, count, final_balances, optimistic, spawn_readers,
};

const CLIENTS: u64 = 6;

async fn transfer(client: &TransactionClient, prng: &mut Prng) -> Result<()> {
    let from = prng.below(u64::from(ACCOUNTS) - 1);
    let (to, amount) = (prng.range(from + 1, ACCOUNTS.into()), prng.below(100) as i64 - 50);
    let mut txn = client.begin_with_options(optimistic()).await?;
    for (number, change) in [(from, -amount), (to, amount)] {
        let before = balance(&txn.get(account(number as u32)).await?.expect("an open account"));
        txn.put(account(number as u32), (before + change).to_string()).await?;
    }
    txn.commit().await?;
    Ok(())
}

/// Transfers money and checks the total until `stop` completes. Returns the numbers of transfers and of checks.
pub(crate) async fn run(client: TransactionClient, stop: impl Future<Output = ()>) -> (u64, u64) {
    let progress = Arc::new(Progress::default());
    let readers = spawn_readers(&client, &progress);
    let spawn = |seed| {
        let (client, progress) = (client.clone(), progress.clone());
        tokio::spawn(async move {
            let (mut prng, mut transfers) = (Prng::new(seed), 0);
            while !progress.done.load(Ordering::Relaxed) {
                transfers += u64::from(transfer(&client, &mut prng).await.is_ok());
            }
            transfers
        })
    };
    let writers: Vec<_> = (0..CLIENTS).map(spawn).collect();
    stop.await;
    progress.done.store(true, Ordering::Relaxed);
    let counts = (count(writers).await, count(readers).await);
    final_balances(&client, false).await;
    counts
}
