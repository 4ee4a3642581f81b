//! The bank workload of [`super::txn`] with pessimistic transactions. Each client records its transfers. The final
//! balances must match those records, even if in-memory locks and responses were lost when nodes were killed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use base::Prng;
use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{Error, TimestampExt, Transaction, TransactionClient};

use super::txn::{
    ACCOUNTS, OPENING_BALANCE, Progress, Result, account, balance, count, final_balances, pessimistic, spawn_readers,
};

const CLIENTS: u64 = 6;
/// The longest that a client may go without a transfer. It is below `tikv-client`'s 20 s lock TTL, so the test fails if
/// a client waits for the expiry of a lock that was lost with its node.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Number of rollback attempts, each of which takes about a second.
const ROLLBACK_ATTEMPTS: u32 = 5;

/// What a client does with the locks that a failed commit has prewritten. A commit may fail when a node dies: a lost
/// in-memory lock fails its prewrite, and a failover can outlast the 1.5 s for which `tikv-client` retries.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum FailedCommit {
    /// Roll them back, as client-go does.
    RollBack,
    /// Leave them to expire, as `tikv-client` does. They block the other clients beyond [`TIMEOUT`].
    #[allow(dead_code, reason = "`measure upgrade` uses it")]
    LeaveLocks,
}

#[derive(Clone, Copy, Debug)]
struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
}

/// One client's record of its transfers.
struct TransferLog {
    /// Key of a counter that each transfer increments in its own transaction.
    key: Vec<u8>,
    /// Number of committed transfers.
    transfers: i64,
    /// Net change of each account.
    deltas: Vec<i64>,
    /// The transfer whose commit has an unknown outcome.
    undetermined: Option<Transfer>,
    retries: u64,
    /// The longest time between two transfers.
    longest: Duration,
}

/// Results of [`run_transfers`].
#[derive(Debug)]
pub(crate) struct BankStats {
    pub(crate) transfers: i64,
    /// Attempts that failed or whose response was lost.
    pub(crate) retries: u64,
    /// Number of snapshot reads of all accounts.
    pub(crate) snapshots: u64,
    /// The longest that a client went without a transfer.
    pub(crate) longest: Duration,
}

impl TransferLog {
    fn new(client: u64) -> TransferLog {
        TransferLog {
            key: format!("transfers-{client}").into_bytes(),
            transfers: 0,
            deltas: vec![0; ACCOUNTS as usize],
            undetermined: None,
            retries: 0,
            longest: Duration::ZERO,
        }
    }

    /// Resolves the undetermined transfer, given the stored transfer counter.
    fn resolve(&mut self, counted: i64) {
        let undetermined = self.undetermined.take();
        if counted == self.transfers {
            return;
        }
        let Some(Transfer { from, to, amount }) = undetermined.filter(|_| counted == self.transfers + 1) else {
            panic!("{} transfers were committed, but the counter is {counted}", self.transfers);
        };
        self.transfers = counted;
        self.deltas[from] -= amount;
        self.deltas[to] += amount;
    }

    async fn transfer(&mut self, client: &TransactionClient, transfer: Transfer, policy: FailedCommit) -> Result<()> {
        let mut txn = client.begin_with_options(pessimistic()).await?;
        let result = self.move_money(&mut txn, transfer).await;
        if result.is_err() {
            let has_prewrites = self.undetermined.is_some() && policy == FailedCommit::RollBack;
            let keys = [self.key.clone(), account(transfer.from as u32), account(transfer.to as u32)];
            for _ in 0..ROLLBACK_ATTEMPTS {
                let is_clean = !has_prewrites || roll_back_prewrites(client, &txn, &keys).await.is_ok();
                if txn.rollback().await.is_ok() && is_clean {
                    break;
                }
            }
        }
        result
    }

    async fn move_money(&mut self, txn: &mut Transaction, transfer: Transfer) -> Result<()> {
        let Transfer { from, to, amount } = transfer;
        // Only this client writes the counter, so its value shows whether the last transfer committed.
        let counted = txn.get_for_update(self.key.clone()).await?;
        self.resolve(counted.map_or(0, |value| balance(&value)));
        let (source, target) = lock(txn, transfer).await?;
        txn.put(self.key.clone(), (self.transfers + 1).to_string()).await?;
        txn.put(account(from as u32), (source - amount).to_string()).await?;
        txn.put(account(to as u32), (target + amount).to_string()).await?;
        // `tikv-client` locks a key again when it is written, which hides a lost lock. After this check, only the
        // prewrite can detect one.
        if lock(txn, transfer).await? != (source, target) {
            return Err(Error::StringError("a lock was lost, and another transaction changed the key".into()).into());
        }
        self.undetermined = Some(transfer);
        txn.commit().await.inspect_err(|error| eprintln!("a commit failed at {:?}: {error:?}", SystemTime::now()))?;
        self.resolve(self.transfers + 1);
        Ok(())
    }
}

/// Resolves the locks that `txn` holds on `keys`, without waiting for their TTL. `tikv-client` rolls back only the
/// pessimistic locks of a pessimistic transaction.
pub(crate) async fn roll_back_prewrites(client: &TransactionClient, txn: &Transaction, keys: &[Vec<u8>]) -> Result<()> {
    let now = client.current_timestamp().await?;
    for key in keys {
        let range = key.clone()..=key.clone();
        let locks = client.scan_locks(&now, range.clone(), 1).await?;
        if locks.iter().any(|lock| lock.lock_version == txn.start_timestamp().version()) {
            client.cleanup_locks(range, &now, ResolveLocksOptions::default()).await?;
        }
    }
    Ok(())
}

/// Locks both accounts, always in the same order, and returns their balances.
async fn lock(txn: &mut Transaction, Transfer { from, to, .. }: Transfer) -> Result<(i64, i64)> {
    let source = txn.get_for_update(account(from as u32)).await?.expect("an open account");
    let target = txn.get_for_update(account(to as u32)).await?.expect("an open account");
    Ok((balance(&source), balance(&target)))
}

/// Transfers money until `done` is set and the outcome of every transfer is known.
async fn transfer_loop(
    client: TransactionClient,
    number: u64,
    policy: FailedCommit,
    progress: Arc<Progress>,
) -> TransferLog {
    let (mut log, mut prng, mut last) = (TransferLog::new(number), Prng::new(number), Instant::now());
    while !progress.done.load(Ordering::Relaxed) || log.undetermined.is_some() {
        let from = prng.below(u64::from(ACCOUNTS) - 1);
        let to = prng.range(from + 1, ACCOUNTS.into()) as usize;
        let transfer = Transfer { from: from as usize, to, amount: prng.below(100) as i64 - 50 };
        let result = log.transfer(&client, transfer, policy).await;
        progress.transfers.fetch_add(result.is_ok().into(), Ordering::Relaxed);
        let waited = last.elapsed();
        log.longest = log.longest.max(waited);
        match result {
            Ok(()) => last = Instant::now(),
            Err(error) => {
                log.retries += 1;
                assert!(waited < TIMEOUT, "client {number} made no transfer for {waited:?}: {error:?}");
            }
        }
    }
    log
}

/// Runs transfers and snapshot reads on an [open](super::txn::open_bank) bank until `scenario` completes.
///
/// # Panics
/// If a snapshot has the wrong total, a transfer is lost, or a client makes no progress.
pub(crate) async fn run_transfers(
    client: TransactionClient,
    policy: FailedCommit,
    scenario: impl AsyncFnOnce(&Progress),
) -> BankStats {
    let progress = Arc::new(Progress::default());
    let readers = spawn_readers(&client, &progress);
    let clients =
        (0..CLIENTS).map(|number| tokio::spawn(transfer_loop(client.clone(), number, policy, progress.clone())));
    let clients: Vec<_> = clients.collect();
    scenario(&progress).await;
    progress.done.store(true, Ordering::Relaxed);
    let mut expected = vec![OPENING_BALANCE; ACCOUNTS as usize];
    let mut stats = BankStats { transfers: 0, retries: 0, snapshots: count(readers).await, longest: Duration::ZERO };
    for client in clients {
        let log = client.await.expect("a bank task");
        expected.iter_mut().zip(&log.deltas).for_each(|(balance, delta)| *balance += delta);
        stats.transfers += log.transfers;
        stats.retries += log.retries;
        stats.longest = stats.longest.max(log.longest);
    }
    assert_eq!(final_balances(&client, false).await, expected, "balances must match the transfer logs");
    stats
}
