//! Keys that all clients write and read, and the history of the calls on them, which must be linearizable.
//!
//! The history records the client's view. An attempt that timed out or lost its connection is a separate operation with
//! an unknown outcome. An attempt that got a region error is omitted. Single attempts also go to arbitrary peers: any
//! peer that believes it is the leader responds, and its response must be correct.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use checkers::linearizability::{self, Action, Call, Value, Verdict};

use super::Feature;
use super::pd_group::PD_ENDPOINTS;
use super::workload::{Blocked, History, count};
use crate::client::{CallResult, Client, Outcome};

/// These keys sort between the workers' keys.
pub(super) const KEYS: [&str; 4] = ["key-00020-hot", "key-00060-hot", "key-00100-hot", "key-00140-hot"];
/// Maximum search steps for the history of one key.
const STEPS_MAX: usize = 300_000;

/// How much of a history is printed before a violation.
const CONTEXT_WINDOW: Duration = Duration::from_millis(700);

/// The calls on all hot keys.
#[derive(Default)]
pub(super) struct HotKeys {
    calls: RefCell<BTreeMap<Bytes, Vec<Call>>>,
    /// The number of writes issued so far, which gives each write a unique value.
    written: Cell<u64>,
}

fn now() -> u64 {
    executor::now().0
}

/// Returns the value for a write's number. Lengths vary.
fn encode(number: u64) -> Bytes {
    format!("{number}:{}", "h".repeat((number * 37 % 101) as usize)).into()
}

fn decode(value: &Option<Bytes>) -> Value {
    let value = value.as_ref()?;
    let text = std::str::from_utf8(value).unwrap_or_default();
    let number = text.split(':').next().and_then(|digits| digits.parse().ok());
    let number = number.filter(|number| encode(*number) == *value);
    // A malformed value maps to `u64::MAX`. No write has that number, so the linearizability check fails.
    Some(number.unwrap_or(u64::MAX))
}

/// Formats the calls that were in flight when the search got stuck, or shortly before, one per line.
fn nearby_calls(calls: &[Call], stuck: &[Call]) -> String {
    let Some(stuck_at) = stuck.iter().map(|call| call.start).min() else { return String::new() };
    let from = stuck_at.saturating_sub(CONTEXT_WINDOW.as_nanos() as u64);
    let ends_before = |call: &&Call| call.end.is_some_and(|end| end < from);
    let mut near: Vec<&Call> =
        calls.iter().filter(|call| call.start <= stuck_at + 1_000_000 && !ends_before(call)).collect();
    near.sort_by_key(|call| call.start);
    near.iter().map(|call| format!("  {:?} from {} to {:?}\n", call.action, call.start, call.end)).collect()
}

impl HotKeys {
    pub(super) fn is_key(key: &[u8]) -> bool {
        KEYS.iter().any(|hot_key| hot_key.as_bytes() == key)
    }

    fn record(&self, key: &Bytes, start: u64, end: Option<u64>, action: Action) {
        self.calls.borrow_mut().entry(key.clone()).or_default().push(Call { start, end, action });
    }

    fn next_number(&self) -> u64 {
        count(&self.written);
        self.written.get()
    }

    /// Returns the value read, or `None` if the read failed.
    async fn read(&self, client: &Client, key: &Bytes, peer: Option<usize>, is_replica: bool) -> Option<Value> {
        let start = now();
        let CallResult::Done(found) = client.read_once(key, peer, is_replica).await else { return None };
        let found = decode(&found);
        self.record(key, start, Some(now()), Action::Read(found));
        Some(found)
    }

    async fn write(&self, client: &Client, key: &Bytes, is_put: bool, peer: Option<usize>, history: &History) {
        let number = is_put.then(|| self.next_number());
        let start = now();
        let value = number.map(encode);
        let outcome = match peer {
            Some(peer) => client.write_once(key, value.as_ref(), peer).await,
            None => client.write_atomically(key, value.as_ref()).await,
        };
        self.record_unknown(key, start, Action::Write(number), &outcome, history);
        if outcome.result == CallResult::Done(()) {
            count(&history.acknowledged);
            self.record(key, start, Some(now()), Action::Write(number));
        }
    }

    /// Records the attempts of a write that have an unknown outcome.
    fn record_unknown<T>(&self, key: &Bytes, start: u64, action: Action, outcome: &Outcome<T>, history: &History) {
        if outcome.unknown_attempts > 0 {
            count(&history.unknown);
        }
        for _ in 0..outcome.unknown_attempts {
            self.record(key, start, None, action);
        }
    }

    /// Runs a compare-and-swap. Returns the value to expect next: the one found on a mismatch, else the one sent.
    async fn swap(&self, client: &Client, key: &Bytes, expected: Value, history: &History) -> Value {
        let (number, start) = (self.next_number(), now());
        let value = Some(number).filter(|number| number % 8 != 0 || !history.plan.has(Feature::DeletingSwaps));
        let action = Action::Swap { expected, value };
        let outcome = client.swap(key, expected.map(encode), value.map(encode)).await;
        self.record_unknown(key, start, action, &outcome, history);
        match outcome.result {
            CallResult::Done((false, found)) => {
                let found = decode(&found);
                assert_ne!(found, expected, "a swap failed although it found the expected value");
                self.record(key, start, Some(now()), Action::Read(found));
                return found;
            }
            CallResult::Done((true, _)) => {
                count(&history.acknowledged);
                self.record(key, start, Some(now()), action);
            }
            CallResult::Rejected(_) | CallResult::Unknown(_) => {}
        }
        value
    }

    /// Records the final scan, which ran between `start` and now, as a read of each hot key.
    pub(super) fn record_final_state(&self, start: u64, pairs: &[(Bytes, Bytes)]) {
        for key in KEYS {
            let found = pairs.iter().find(|(name, _)| name == key).map(|(_, value)| value.clone());
            self.record(&key.into(), start, Some(now()), Action::Read(decode(&found)));
        }
    }

    /// Checks each key's history for linearizability. Returns the number of keys whose search hit the step limit.
    ///
    /// # Errors
    /// Describes the first history that is not linearizable.
    pub(super) fn check(&self) -> Result<u64, String> {
        let mut undecided = 0;
        for (key, calls) in self.calls.borrow().iter() {
            match linearizability::check(calls, STEPS_MAX) {
                Verdict::Linearizable => {}
                Verdict::Undecided => undecided += 1,
                Verdict::NotLinearizable(stuck) => {
                    let nearby_calls = nearby_calls(calls, &stuck);
                    let calls = calls.len();
                    return Err(format!(
                        "{calls} calls on {key:?} are not linearizable at {stuck:?}; nearby calls:\n{nearby_calls}"
                    ));
                }
            }
        }
        Ok(undecided)
    }
}

/// The behaviour of a hot key client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientMode {
    /// Reads, writes and swaps, with pauses of up to this long.
    Mixed(Duration),
    /// Reads the first key from random peers, including deposed leaders, with a short timeout. Some are replica reads.
    Read,
    /// Writes the first key in the same way.
    Write,
    /// Reads the first key from its leader and swaps the value.
    Swap,
}

pub(super) async fn run(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>, mode: ClientMode) {
    let ClientMode::Mixed(pause) = mode else { return probe(seed, history, stop, mode).await };
    let (mut prng, hot_keys) = (Prng::new(seed), &history.hot_keys);
    let client = history.raw_client(&mut prng);
    let mut seen: [Value; KEYS.len()] = Default::default();
    while !stop.get() {
        let index = prng.below(KEYS.len() as u64) as usize;
        let key = Bytes::from(KEYS[index]);
        match prng.below(12) {
            _ if history.blocked.get() == Blocked::All => {}
            draw if draw <= 6 || history.blocked.get() == Blocked::Writes => {
                let peer = prng.one_in(2).then(|| prng.below(60) as usize);
                hot_keys.read(&client, &key, peer, false).await;
            }
            7 | 8 => hot_keys.write(&client, &key, true, None, &history).await,
            9 if prng.one_in(4) => hot_keys.write(&client, &key, false, None, &history).await,
            _ => {
                // Retry with the value found, because the first expected value is usually stale.
                for _ in 0..2 {
                    seen[index] = hot_keys.swap(&client, &key, seen[index], &history).await;
                }
            }
        }
        count(&history.operations);
        executor::sleep(Duration::from_nanos(prng.below(pause.as_nanos() as u64 + 1))).await;
    }
    count(&history.workers_done);
}

/// Runs a client in one of the modes that use only the first hot key.
async fn probe(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>, mode: ClientMode) {
    let (mut prng, hot_keys) = (Prng::new(seed), &history.hot_keys);
    let client = history.raw_client(&mut prng);
    client.timeout.set(Duration::from_millis(100));
    // The node drops requests that are past their deadline. Swaps get a long timeout, so that one that a fault stalls
    // on the node still continues afterwards.
    let swap_client = Client::new(PD_ENDPOINTS);
    swap_client.timeout.set(Duration::from_secs(9));
    while !stop.get() {
        // The client takes the peer number modulo the peer count, and 60 is a multiple of every count.
        let (key, peer) = (Bytes::from(KEYS[0]), Some(prng.below(60) as usize));
        match mode {
            _ if history.blocked.get() == Blocked::All => {}
            ClientMode::Write | ClientMode::Swap if history.blocked.get() == Blocked::Writes => {}
            ClientMode::Write => hot_keys.write(&client, &key, true, peer, &history).await,
            ClientMode::Swap => {
                if let Some(found) = hot_keys.read(&client, &key, None, false).await {
                    hot_keys.swap(&swap_client, &key, found, &history).await;
                }
            }
            _ => {
                let is_replica = prng.one_in(4);
                hot_keys.read(&client, &key, peer, is_replica).await;
            }
        }
        count(&history.operations);
        executor::sleep(Duration::from_millis(prng.range(1, 40))).await;
    }
    count(&history.workers_done);
}
