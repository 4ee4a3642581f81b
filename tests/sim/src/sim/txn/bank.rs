//! A bank whose clients use every cluster of a mirror at all times, whatever its role.
//!
//! Each transfer leaves a receipt. In any snapshot the balances must be the sum of the receipts, and in the end exactly
//! those acknowledged transfers may be missing that a trial or a promotion has given up.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use checkers::keys::{self, FIRST, KeyKind, LAST};
use checkers::txn::TxnOutcome;

use super::coordinator::{Abort, Change, Coordinator, TxnOptions};
use super::requests::{Duplicates, RpcFaults, TxnClient};
use super::workload::{ACCOUNTS, BALANCE};
use crate::sim::workload::History;

/// TiDB's prefix `m` is valid under every API, and no other workload uses it.
const PREFIX: &str = "m-bank-";
const RECEIPTS: &str = "m-bank-receipt-";
const END: &str = "m-bank.";
const OWN_ACCOUNTS: u64 = 6;
pub(super) const TTL_MS: u64 = 1000;
const PAUSE_MS: u64 = 300;

struct Transfer {
    site: usize,
    outcome: TxnOutcome,
    began: u64,
    ended: u64,
}

/// The commits of a site above a timestamp, which were removed by `until`.
struct Loss {
    site: usize,
    above: u64,
    until: u64,
}

/// What the clients have been told.
#[derive(Default)]
pub(in crate::sim) struct Bank {
    transfers: RefCell<BTreeMap<Bytes, Transfer>>,
    losses: RefCell<Vec<Loss>>,
    /// Each switch's former primary and frontier, and the time from which that site must commit nothing above it.
    handovers: RefCell<Vec<(usize, u64, Option<u64>)>>,
    next_receipt: Cell<u64>,
    /// Orders the events of all machines, whose clocks differ.
    clock: Cell<u64>,
}

/// A client of one site.
pub(in crate::sim) struct Teller {
    bank: Rc<Bank>,
    pub(super) site: usize,
    pub(super) client: Rc<TxnClient>,
    pub(super) history: Rc<History>,
}

impl Bank {
    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1)
    }

    /// Returns clients of one site, which check that its timestamps rise.
    pub(in crate::sim) fn tellers<const N: usize>(
        self: &Rc<Bank>,
        (site, pd): (usize, &str),
        history: &Rc<History>,
        prng: &mut Prng,
    ) -> [Teller; N] {
        let faults =
            RpcFaults { duplicate_one_in: 20, cancel_one_in: history.plan.cancel_one_in(), ..Default::default() };
        let delayed = Rc::<Duplicates>::default();
        let client = |()| TxnClient::new(pd, prng.next_u64(), faults, &delayed);
        [(); N].map(client).map(|client| Teller { bank: self.clone(), site, client, history: history.clone() })
    }

    /// Notes that the commits of `site` above `above` were given up. Returns their receipts.
    pub(in crate::sim) fn give_up(&self, site: usize, above: u64) -> Vec<Bytes> {
        let (loss, transfers) = (Loss { site, above, until: self.tick() }, self.transfers.borrow());
        let is_new = |transfer: &Transfer| !self.losses.borrow().iter().any(|earlier| earlier.may_cover(transfer));
        let lost = transfers.iter().filter(|(_, transfer)| loss.may_cover(transfer) && is_new(transfer));
        let receipts = lost.map(|(receipt, _)| receipt.clone()).collect();
        self.losses.borrow_mut().push(loss);
        receipts
    }

    /// Returns the receipts of the acknowledged commits between two timestamps, apart from those that were given up.
    pub(in crate::sim) fn receipts_between(&self, after: u64, until: u64) -> Vec<Bytes> {
        let is_wanted = |transfer: &Transfer| {
            matches!(transfer.outcome, TxnOutcome::Committed(ts) if after < ts && ts <= until)
                && !self.losses.borrow().iter().any(|loss| loss.may_cover(transfer))
        };
        self.transfers.borrow().iter().filter(|(_, transfer)| is_wanted(transfer)).map(|(key, _)| key.clone()).collect()
    }

    /// Notes a planned switch away from `site`, which must commit nothing above `frontier` until it is [`reopened`].
    ///
    /// [`reopened`]: Self::reopened
    pub(in crate::sim) fn handed_over(&self, site: usize, frontier: u64) {
        self.handovers.borrow_mut().push((site, frontier, None));
    }

    /// Notes that the standby may accept writes from now on.
    pub(in crate::sim) fn reopened(&self) {
        let now = self.tick();
        self.handovers.borrow_mut().iter_mut().for_each(|(.., until)| *until = until.or(Some(now)));
    }

    /// Checks the receipts that the primary has in the end.
    fn check(&self, present: &BTreeSet<&Bytes>) {
        for (receipt, transfer) in self.transfers.borrow().iter() {
            let (losses, is_present) = (self.losses.borrow(), present.contains(receipt));
            let Transfer { site, outcome, ended, .. } = *transfer;
            let expected = match (outcome, losses.iter().find(|loss| loss.may_cover(transfer))) {
                (TxnOutcome::Aborted, _) => false,
                (TxnOutcome::Unknown, _) => continue,
                (TxnOutcome::Committed(_), None) => true,
                (TxnOutcome::Committed(_), Some(loss)) if ended < loss.until => false,
                (TxnOutcome::Committed(_), Some(_)) => continue,
            };
            assert_eq!(is_present, expected, "is {receipt:?} present, which site {site} has reported as {outcome:?}?");
            let TxnOutcome::Committed(ts) = outcome else { continue };
            let is_second_writer = |(former, frontier, until): &(usize, u64, Option<u64>)| {
                *former == site && ts > *frontier && until.is_none_or(|until| ended < until)
            };
            let is_lost = losses.iter().any(|loss| loss.may_cover(transfer));
            assert!(
                is_lost || !self.handovers.borrow().iter().any(is_second_writer),
                "site {site} committed {ts} after a switch"
            );
        }
    }
}

impl Loss {
    fn may_cover(&self, transfer: &Transfer) -> bool {
        let is_above = matches!(transfer.outcome, TxnOutcome::Committed(ts) if ts > self.above);
        transfer.site == self.site && is_above && transfer.began < self.until
    }
}

fn account(number: u64) -> Bytes {
    format!("{PREFIX}account-{number}").into()
}

impl Teller {
    pub(in crate::sim) async fn pause(&self) {
        self.client.pause(PAUSE_MS).await;
    }

    /// Tries one transfer.
    pub(in crate::sim) async fn transfer(&self) {
        let (began, _hold) = (self.bank.tick(), self.history.gc_holds.hold());
        let options = TxnOptions::arbitrary(&mut self.client.prng.borrow_mut(), TTL_MS);
        let Ok(mut txn) = Coordinator::begin(&self.client, options).await else { return };
        let receipt =
            Bytes::from(format!("{RECEIPTS}{:05}", self.bank.next_receipt.replace(self.bank.next_receipt.get() + 1)));
        let outcome = match self.book(&mut txn, &receipt).await {
            Ok(()) => Box::pin(txn.commit()).await.reported,
            Err(reason) => txn.give_up(reason).await.reported,
        };
        tracing::debug!(self.site, ?receipt, ?outcome, "a transfer ends");
        self.bank
            .transfers
            .borrow_mut()
            .insert(receipt, Transfer { site: self.site, outcome, began, ended: self.bank.tick() });
    }

    async fn book(&self, txn: &mut Coordinator, receipt: &Bytes) -> Result<(), Abort> {
        let (from, amount) = (self.client.below(OWN_ACCOUNTS), 1 + self.client.below(20));
        let to = (from + 1 + self.client.below(OWN_ACCOUNTS - 1)) % OWN_ACCOUNTS;
        let (accounts, padding) = ([from, to].map(account), if self.client.one_in(6) { 400 } else { 0 });
        let found = match txn.options.is_pessimistic {
            true => txn.lock(&[&accounts[..], std::slice::from_ref(receipt)].concat()).await?,
            false => txn.read(&accounts).await?,
        };
        for (key, gain) in accounts.iter().zip([-(amount as i64), amount as i64]) {
            let balance = keys::number(found[key].as_ref(), 0) + gain;
            txn.change(key, Change::Put(keys::value(txn.start_ts, &balance.to_string(), padding)));
        }
        txn.change(receipt, Change::Put(keys::value(txn.start_ts, &format!("{from},{to},{amount}"), padding)));
        Ok(())
    }

    /// Returns the bank's keys at `ts`, unless the site refuses.
    pub(in crate::sim) async fn books_at(&self, ts: u64) -> Option<Vec<(Bytes, Bytes)>> {
        self.client.scan(&PREFIX.into(), &END.into(), ts).await.ok()
    }

    /// Reads and checks a snapshot. With `is_final`, it must have all transfers. Returns false if the site refuses.
    pub(in crate::sim) async fn audit(&self, is_final: bool) -> bool {
        let _hold = self.history.gc_holds.hold();
        let Ok(ts) = self.client.timestamp().await else { return false };
        let Some(pairs) = self.books_at(ts).await else { return false };
        let (receipts, accounts): (Vec<_>, Vec<_>) =
            pairs.iter().partition(|(key, _)| key.starts_with(RECEIPTS.as_bytes()));
        let mut rest: BTreeMap<Bytes, i64> =
            accounts.iter().map(|(key, value)| (key.clone(), keys::number(Some(value), 0))).collect();
        for (_, value) in &receipts {
            let [from, to, amount] = keys::list(Some(value))[..] else { panic!("a malformed receipt: {value:?}") };
            *rest.entry(account(from)).or_default() += amount as i64;
            *rest.entry(account(to)).or_default() -= amount as i64;
        }
        assert!(
            rest.values().all(|sum| *sum == 0),
            "site {} has balances without receipts at {ts}: {rest:?}",
            self.site
        );
        if is_final {
            self.bank.check(&receipts.iter().map(|(key, _)| key).collect());
        }
        if self.history.plan.txn
            && let Ok(pairs) = self.client.scan(&FIRST.into(), &LAST.into(), ts).await
        {
            let is_account = |key: &Bytes| keys::parse(key).is_some_and(|(kind, _)| kind == KeyKind::Bank);
            let gains = pairs
                .iter()
                .filter(|(key, _)| is_account(key))
                .map(|(_, value)| keys::number(Some(value), 0) - BALANCE);
            assert_eq!(
                gains.sum::<i64>(),
                0,
                "the {ACCOUNTS} accounts of site {} have a wrong total at {ts}",
                self.site
            );
        }
        true
    }
}
