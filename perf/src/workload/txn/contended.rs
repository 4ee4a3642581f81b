//! Transactions that meet others, and what must be true of their results.

use std::rc::Rc;
use std::time::Duration;

use base::codec::memcomparable;
use bytes::Bytes;
use futures_util::future::try_join;
use proto::kvrpcpb::{BatchGetRequest, BatchRollbackRequest, GetRequest};

use super::{SIDE_A, SIDE_B, Style, TxnWork};
use crate::client::tikv::{Carriage, Tikv};
use crate::load::Done;
use crate::workload::data::key;

/// Counters are the keys of the first region with the highest numbers.
const COUNTER_FIRST: u64 = 1 << 40;
/// Counters that all workers add to.
const COUNTERS: u64 = 10;
/// Accounts are further keys of both regions. They begin without money and may be overdrawn, so that all of them are 0 together.
const ACCOUNT_FIRST: u64 = 1 << 41;
/// Accounts of each region.
const ACCOUNTS: u64 = 1000;
/// Largest amount of a transfer.
const AMOUNT_MAX: u64 = 100;
/// Longest pause after a conflict.
const PAUSE_MICROS_MAX: u64 = 2000;

impl TxnWork {
    /// Adds one to a counter, again and again until nobody was in the way.
    pub(super) async fn count(&mut self) -> Result<Done, String> {
        let key = counter(self.prng.below(COUNTERS));
        for retries in 0.. {
            let start = self.client.timestamp().await?;
            let request = GetRequest { key: key.clone(), version: start, ..Default::default() };
            let found = self.client.ask(self.way(), &memcomparable(&key), request).await?;
            if found.error.is_none() {
                let value = Bytes::copy_from_slice(&(number(&found.value) + 1).to_be_bytes());
                let pair = [(key.clone(), value)];
                if self.prewrite(Style::OnePhase, start, &pair, (&key, &[])).await?.is_some() {
                    self.ledger.set(self.ledger.get() + 1);
                    return Ok(Done { retries, ..Done::now(1) });
                }
            }
            self.pause().await;
        }
        Err("the counter was always in use".into())
    }

    /// Moves money from an account of one region to one of the other, again and again until nobody was in the way.
    pub(super) async fn transfer(&mut self) -> Result<Done, String> {
        let mut sides = [SIDE_A, SIDE_B];
        if self.prng.one_in(2) {
            sides.reverse();
        }
        let [from, to] = sides.map(|side| key(side, ACCOUNT_FIRST + self.prng.below(ACCOUNTS)));
        let amount = 1 + self.prng.below(AMOUNT_MAX);
        for retries in 0.. {
            if let Some(done) = self.try_transfer(&from, &to, amount).await? {
                return Ok(Done { retries, ..done });
            }
            self.pause().await;
        }
        Err("an account was always in use".into())
    }

    /// `None` if somebody was in the way; then nothing is left of it.
    async fn try_transfer(&self, from: &Bytes, to: &Bytes, amount: u64) -> Result<Option<Done>, String> {
        let start = self.client.timestamp().await?;
        let (Some(rich), Some(poor)) = try_join(self.balance(from, start), self.balance(to, start)).await? else {
            return Ok(None);
        };
        let value = |balance: u64| Bytes::copy_from_slice(&balance.to_be_bytes());
        let pairs = [(from.clone(), value(rich.wrapping_sub(amount))), (to.clone(), value(poor.wrapping_add(amount)))];
        let others = [to.clone()];
        let whole = (from, &others[..]);
        let written = try_join(
            self.prewrite(Style::TwoPhase, start, &pairs[..1], whole),
            self.prewrite(Style::TwoPhase, start, &pairs[1..], whole),
        );
        if let (Some(_), Some(_)) = written.await? {
            return self.second_phase(from, to, start).await.map(Some);
        }
        try_join(self.roll_back(from, start), self.roll_back(to, start)).await?;
        Ok(None)
    }

    /// `None` if somebody is about to write it.
    async fn balance(&self, account: &Bytes, version: u64) -> Result<Option<u64>, String> {
        let request = GetRequest { key: account.clone(), version, ..Default::default() };
        let found = self.client.ask(self.way(), &memcomparable(account), request).await?;
        Ok(found.error.is_none().then(|| number(&found.value)))
    }

    async fn roll_back(&self, key: &Bytes, start_version: u64) -> Result<(), String> {
        let request = BatchRollbackRequest { start_version, keys: vec![key.clone()], ..Default::default() };
        let answer = self.client.ask(self.way(), &memcomparable(key), request).await?;
        answer.error.map_or(Ok(()), |error| Err(format!("a rollback failed: {error:?}")))
    }

    async fn pause(&mut self) {
        executor::sleep(Duration::from_micros(self.prng.below(PAUSE_MICROS_MAX))).await;
    }
}

fn counter(number: u64) -> Bytes {
    key(SIDE_A, COUNTER_FIRST + number)
}

fn number(value: &Bytes) -> u64 {
    value.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The sum of all counters.
///
/// # Errors
/// What the server complains about.
pub(crate) async fn counted(client: &Rc<Tikv>) -> Result<u64, String> {
    let version = client.timestamp().await?;
    let mut sum = 0;
    for at in 0..COUNTERS {
        let key = counter(at);
        let request = GetRequest { key: key.clone(), version, ..Default::default() };
        let answer = client.ask((0, Carriage::Unary), &memcomparable(&key), request).await?;
        match answer.error {
            None => sum += number(&answer.value),
            Some(error) => return Err(format!("a counter cannot be read: {error:?}")),
        }
    }
    Ok(sum)
}

/// Compares the counters with what they must be: a sum that is off is a lost or invented transaction, and no measurement.
///
/// # Errors
/// If they differ.
pub(crate) async fn check_counters(client: &Rc<Tikv>, expected: u64) -> Result<(), String> {
    match counted(client).await? {
        sum if sum == expected => Ok(()),
        sum => Err(format!("the counters are {sum} together; {expected} transactions added to them")),
    }
}

/// Adds all accounts up: transfers neither make money nor lose any.
///
/// # Errors
/// If the sum is not 0, or what the server complains about.
pub(crate) async fn check_accounts(client: &Rc<Tikv>) -> Result<(), String> {
    let version = client.timestamp().await?;
    let mut sum = 0_u64;
    for side in [SIDE_A, SIDE_B] {
        let keys: Vec<_> = (0..ACCOUNTS).map(|account| key(side, ACCOUNT_FIRST + account)).collect();
        let place = memcomparable(&keys[0]);
        let request = BatchGetRequest { keys, version, ..Default::default() };
        let answer = client.ask((0, Carriage::Unary), &place, request).await?;
        if let Some(error) =
            answer.error.as_ref().or_else(|| answer.pairs.iter().find_map(|pair| pair.error.as_deref()))
        {
            return Err(format!("an account cannot be read: {error:?}"));
        }
        sum = answer.pairs.iter().fold(sum, |sum, pair| sum.wrapping_add(number(&pair.value)));
    }
    if sum == 0 { Ok(()) } else { Err(format!("all accounts are {} together, not 0", sum.cast_signed())) }
}
