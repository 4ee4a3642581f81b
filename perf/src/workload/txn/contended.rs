//! Contended transactions, and checks of their invariants.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use base::codec::memcomparable;
use bytes::Bytes;
use futures_util::future::try_join;
use proto::kvrpcpb::{BatchGetRequest, BatchRollbackRequest, GetRequest};

use super::{CommitMode, REGION_A, REGION_B, TxnWorker};
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::Completion;
use crate::workload::data::key;

/// Key number of the first counter. Counters follow the loaded keys of the first region.
const COUNTER_FIRST: u64 = 1 << 40;
const COUNTERS: u64 = 10;
/// Key number of the first account in each region. Accounts start at 0 and may be overdrawn, so they always sum to 0.
const ACCOUNT_FIRST: u64 = 1 << 41;
/// Accounts per region.
const ACCOUNTS: u64 = 1000;
const AMOUNT_MAX: u64 = 100;
/// Maximum backoff after a conflict.
const BACKOFF_MICROS_MAX: u64 = 2000;

impl TxnWorker {
    /// Increments a random counter, retrying on conflicts.
    pub(super) async fn increment(&mut self) -> Result<Completion> {
        let key = counter(self.session.prng.below(COUNTERS));
        for retries in 0.. {
            let start = self.session.client.timestamp().await?;
            if let Some(count) = self.read_number(&key, start).await? {
                let value = Bytes::copy_from_slice(&(count + 1).to_be_bytes());
                let pair = (key.clone(), value);
                if self.prewrite(CommitMode::OnePhase, start, &pair, (&key, &[])).await?.is_some() {
                    self.increments.set(self.increments.get() + 1);
                    return Ok(Completion { retries, ..Completion::now(1) });
                }
            }
            self.back_off().await;
        }
        Err(anyhow!("the increment exhausted its retries"))
    }

    /// Transfers money between random accounts in different regions, retrying on conflicts.
    pub(super) async fn transfer(&mut self) -> Result<Completion> {
        let mut prefixes = [REGION_A, REGION_B];
        if self.session.prng.one_in(2) {
            prefixes.reverse();
        }
        let [from, to] = prefixes.map(|prefix| key(prefix, ACCOUNT_FIRST + self.session.prng.below(ACCOUNTS)));
        let amount = 1 + self.session.prng.below(AMOUNT_MAX);
        for retries in 0.. {
            if let Some(done) = self.try_transfer(&from, &to, amount).await? {
                return Ok(Completion { retries, ..done });
            }
            self.back_off().await;
        }
        Err(anyhow!("the transfer exhausted its retries"))
    }

    /// Returns `None` on a conflict, after rolling back any prewrite.
    async fn try_transfer(&self, from: &Bytes, to: &Bytes, amount: u64) -> Result<Option<Completion>> {
        let start = self.session.client.timestamp().await?;
        let balances = try_join(self.read_number(from, start), self.read_number(to, start)).await?;
        let (Some(from_balance), Some(to_balance)) = balances else { return Ok(None) };
        let value = |balance: u64| Bytes::copy_from_slice(&balance.to_be_bytes());
        let pairs = [
            (from.clone(), value(from_balance.wrapping_sub(amount))),
            (to.clone(), value(to_balance.wrapping_add(amount))),
        ];
        let others = [to.clone()];
        let txn_keys = (from, &others[..]);
        let written = try_join(
            self.prewrite(CommitMode::TwoPhase, start, &pairs[0], txn_keys),
            self.prewrite(CommitMode::TwoPhase, start, &pairs[1], txn_keys),
        );
        if let (Some(_), Some(_)) = written.await? {
            return self.second_phase(from, to, start).await.map(Some);
        }
        try_join(self.roll_back(from, start), self.roll_back(to, start)).await?;
        Ok(None)
    }

    /// Reads a counter or a balance. Returns `None` if the key is locked.
    async fn read_number(&self, key: &Bytes, version: u64) -> Result<Option<u64>> {
        let found = self.send(key, GetRequest { key: key.clone(), version, ..Default::default() }).await?;
        Ok(found.error.is_none().then(|| number(&found.value)))
    }

    async fn roll_back(&self, key: &Bytes, start_version: u64) -> Result<()> {
        let request = BatchRollbackRequest { start_version, keys: vec![key.clone()], ..Default::default() };
        let response = self.send(key, request).await?;
        response.error.map_or(Ok(()), |error| Err(anyhow!("rollback failed: {error:?}")))
    }

    async fn back_off(&mut self) {
        executor::sleep(Duration::from_micros(self.session.prng.below(BACKOFF_MICROS_MAX))).await;
    }
}

fn counter(number: u64) -> Bytes {
    key(REGION_A, COUNTER_FIRST + number)
}

fn number(value: &Bytes) -> u64 {
    value.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

pub(crate) async fn counter_sum(client: &Rc<Tikv>) -> Result<u64> {
    let version = client.timestamp().await?;
    let mut sum = 0;
    for at in 0..COUNTERS {
        let key = counter(at);
        let request = GetRequest { key: key.clone(), version, ..Default::default() };
        let response = client.send((0, RpcMode::Unary), &memcomparable(&key), request).await?;
        match response.error {
            None => sum += number(&response.value),
            Some(error) => bail!("failed to read a counter: {error:?}"),
        }
    }
    Ok(sum)
}

/// Checks the sum of the counters. A mismatch means a lost or duplicated commit and invalidates the measurement.
pub(crate) async fn check_counters(client: &Rc<Tikv>, expected: u64) -> Result<()> {
    let sum = counter_sum(client).await?;
    ensure!(sum == expected, "the counters sum to {sum}, but {expected} increments were committed");
    Ok(())
}

/// Checks that transfers have preserved the total balance.
pub(crate) async fn check_accounts(client: &Rc<Tikv>) -> Result<()> {
    let version = client.timestamp().await?;
    let mut sum = 0_u64;
    let accounts = |prefix| (0..ACCOUNTS).map(move |account| key(prefix, ACCOUNT_FIRST + account));
    let keys: Vec<_> = [REGION_A, REGION_B].into_iter().flat_map(accounts).collect();
    let request = |keys| BatchGetRequest { keys, version, ..Default::default() };
    for response in client.send_by_region((0, RpcMode::Unary), keys, |key| memcomparable(key).into(), request).await? {
        if let Some(error) =
            response.error.as_ref().or_else(|| response.pairs.iter().find_map(|pair| pair.error.as_deref()))
        {
            bail!("failed to read an account: {error:?}");
        }
        sum = response.pairs.iter().fold(sum, |sum, pair| sum.wrapping_add(number(&pair.value)));
    }
    if sum == 0 { Ok(()) } else { Err(anyhow!("the accounts sum to {}, not 0", sum.cast_signed())) }
}
