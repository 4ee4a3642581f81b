//! The bank of [`super::txn`] with pessimistic transactions. Each client keeps a ledger of its transfers: in the end every account
//! must hold what the ledgers say, though nodes were killed that held locks in memory, and answers were lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base::Prng;
use tikv_client::{Error, Result, Transaction, TransactionClient};

use super::txn::{ACCOUNTS, OPENING_BALANCE, account, balance, count, keep_looking, last_look, pessimistic};

const CLIENTS: u64 = 6;
/// How long a client may go without a transfer. Whoever waited for a lock that died with its node would wait for the twenty
/// seconds that the client crate has locks live.
const PATIENCE: Duration = Duration::from_secs(15);
/// How often a client tries to give its locks back, for about a second each time.
const GIVE_BACK_TRIES: u32 = 5;

#[derive(Clone, Copy, Debug)]
struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
}

/// What one client knows of its transfers.
struct Ledger {
    /// Where it counts them in the bank, each in its own transaction.
    key: Vec<u8>,
    /// Those that are committed.
    transfers: i64,
    /// What they have brought to each account.
    moved: Vec<i64>,
    /// The one that was about to be committed: its answer may be lost.
    doubt: Option<Transfer>,
    retries: u64,
    /// The longest time from one transfer to the next.
    longest: Duration,
}

/// What has come of [`use_bank`].
#[derive(Debug)]
pub(crate) struct Used {
    pub(crate) transfers: i64,
    /// Tries that came to nothing, or whose answer was lost.
    pub(crate) retries: u64,
    /// Snapshots of the whole bank.
    pub(crate) looks: u64,
    /// The longest that a client went without a transfer.
    pub(crate) longest: Duration,
}

impl Ledger {
    fn new(client: u64) -> Ledger {
        Ledger {
            key: format!("ledger-{client}").into_bytes(),
            transfers: 0,
            moved: vec![0; ACCOUNTS as usize],
            doubt: None,
            retries: 0,
            longest: Duration::ZERO,
        }
    }

    /// The bank has counted so many transfers.
    fn settle(&mut self, counted: i64) {
        let doubt = self.doubt.take();
        if counted == self.transfers {
            return;
        }
        let Some(Transfer { from, to, amount }) = doubt.filter(|_| counted == self.transfers + 1) else {
            panic!("{} transfers were committed, and the bank has {counted}", self.transfers);
        };
        self.transfers = counted;
        self.moved[from] -= amount;
        self.moved[to] += amount;
    }

    async fn transfer(&mut self, client: &TransactionClient, transfer: Transfer) -> Result<()> {
        let mut txn = client.begin_with_options(pessimistic()).await?;
        let moved = self.move_money(&mut txn, transfer).await;
        if moved.is_err() {
            for _ in 0..GIVE_BACK_TRIES {
                if txn.rollback().await.is_ok() {
                    break;
                }
            }
        }
        moved
    }

    async fn move_money(&mut self, txn: &mut Transaction, transfer: Transfer) -> Result<()> {
        let Transfer { from, to, amount } = transfer;
        // Nobody else writes there: what is found under the lock says what has become of the last transfer.
        let counted = txn.get_for_update(self.key.clone()).await?;
        self.settle(counted.map_or(0, |value| balance(&value)));
        let (source, target) = lock(txn, transfer).await?;
        txn.put(self.key.clone(), (self.transfers + 1).to_string()).await?;
        txn.put(account(from as u32), (source - amount).to_string()).await?;
        txn.put(account(to as u32), (target + amount).to_string()).await?;
        // The crate locks a key once more when it is written to, and so takes a lost lock for one that it still has. After this
        // only the prewrite can find that out.
        if lock(txn, transfer).await? != (source, target) {
            return Err(Error::StringError("a lock was lost, and somebody else has had it".into()));
        }
        self.doubt = Some(transfer);
        txn.commit().await?;
        self.settle(self.transfers + 1);
        Ok(())
    }
}

/// Locks both accounts, always in the same order; what they hold.
async fn lock(txn: &mut Transaction, Transfer { from, to, .. }: Transfer) -> Result<(i64, i64)> {
    let source = txn.get_for_update(account(from as u32)).await?.expect("an open account");
    let target = txn.get_for_update(account(to as u32)).await?.expect("an open account");
    Ok((balance(&source), balance(&target)))
}

/// Moves money until it is `done` and known what has become of each transfer.
async fn keep_moving(client: TransactionClient, number: u64, done: Arc<AtomicBool>) -> Ledger {
    let (mut ledger, mut prng, mut last) = (Ledger::new(number), Prng::new(number), Instant::now());
    while !done.load(Ordering::Relaxed) || ledger.doubt.is_some() {
        let from = prng.below(u64::from(ACCOUNTS) - 1);
        let to = prng.range(from + 1, ACCOUNTS.into()) as usize;
        let transfer = Transfer { from: from as usize, to, amount: prng.below(100) as i64 - 50 };
        let tried = ledger.transfer(&client, transfer).await;
        let waited = last.elapsed();
        ledger.longest = ledger.longest.max(waited);
        match tried {
            Ok(()) => last = Instant::now(),
            Err(error) => {
                ledger.retries += 1;
                assert!(waited < PATIENCE, "client {number} has moved nothing for {waited:?}: {error:?}");
            }
        }
    }
    ledger
}

/// Clients move money in a bank that is [open](super::txn::open_bank) until it is `over`, others look at all of it.
///
/// # Panics
/// If a snapshot has more or less money, a transfer is missing, or a client gets nowhere.
pub(crate) async fn use_bank(client: TransactionClient, over: impl Future<Output = ()>) -> Used {
    let done = Arc::new(AtomicBool::new(false));
    let looks = keep_looking(&client, &done);
    let clients = (0..CLIENTS).map(|number| tokio::spawn(keep_moving(client.clone(), number, done.clone())));
    let clients: Vec<_> = clients.collect();
    over.await;
    done.store(true, Ordering::Relaxed);
    let mut expected = vec![OPENING_BALANCE; ACCOUNTS as usize];
    let mut used = Used { transfers: 0, retries: 0, looks: count(looks).await, longest: Duration::ZERO };
    for client in clients {
        let ledger = client.await.expect("a client of the bank");
        expected.iter_mut().zip(&ledger.moved).for_each(|(balance, moved)| *balance += moved);
        used.transfers += ledger.transfers;
        used.retries += ledger.retries;
        used.longest = used.longest.max(ledger.longest);
    }
    assert_eq!(last_look(&client, false).await, expected, "what the ledgers say");
    used
}
