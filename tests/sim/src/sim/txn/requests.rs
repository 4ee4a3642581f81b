//! Commands of transactions on their way to the leader of their region: retried as client-go retries them, now and then sent
//! twice, or sent once more long after their transaction has ended.
//!
//! Each command names its transaction, so that a server must bear it at any time and any number of times.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use executor::Class;
use proto::command::RegionCommand;
use proto::kvrpcpb as kv;

use crate::client::{Backoff, CachedRegion, Call, Client, Failure, Next, Route, Wait};

/// How long PD is asked for a timestamp or a region.
const PD_LIMIT: Duration = Duration::from_secs(5);
/// How often a late copy looks whether it is its time.
const LATE_LOOK: Duration = Duration::from_millis(50);

/// Why there is no answer.
#[derive(Clone, Debug)]
pub(super) enum Lost {
    /// The region did not do it.
    Refused(String),
    /// It may have been done, and may yet be.
    Unknown(String),
}

/// What misfortunes a run's requests meet: one in so many, never if 0.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mishaps {
    /// Sent twice, at about the same time.
    pub(super) twice_one_in: u64,
    /// Sent once more within seconds, or after the transactions of the run are over.
    pub(super) late_one_in: u64,
    /// No copy waits longer, in milliseconds.
    pub(super) late_ms_max: u64,
}

impl Mishaps {
    pub(super) fn arbitrary(prng: &mut Prng) -> Mishaps {
        let mut rate = || [0, 5, 20, 100][prng.below(4) as usize];
        Mishaps { twice_one_in: rate(), late_one_in: rate(), late_ms_max: u64::MAX }
    }
}

/// Copies of requests that are still to be sent.
#[derive(Debug, Default)]
pub(super) struct Late {
    /// The highest timestamp that any client has got.
    newest_ts: Cell<u64>,
    /// How far the run is: copies of this phase and those before it go out at once.
    phase: Cell<u8>,
    /// How many wait, by their phase and the beginning of the transaction that they are about.
    waiting: RefCell<BTreeMap<(u8, u64), u64>>,
    /// How many were sent.
    pub(super) sent: Cell<u64>,
}

impl Late {
    /// Has all copies up to a phase go out.
    pub(super) fn release(&self, phase: u8) {
        self.phase.set(self.phase.get().max(phase));
    }

    /// How many copies up to a phase are still there.
    pub(super) fn waiting(&self, phase: u8) -> u64 {
        self.waiting.borrow().range(..=(phase, u64::MAX)).map(|(_, count)| count).sum()
    }

    /// When the oldest transaction began of which a copy is still to come; `u64::MAX` if there is none.
    pub(super) fn oldest(&self) -> u64 {
        self.waiting.borrow().keys().map(|(_, start_ts)| *start_ts).min().unwrap_or(u64::MAX)
    }
}

/// One client's way to the cluster.
pub(super) struct Requests {
    pub(super) client: Rc<Client>,
    pub(super) prng: RefCell<Prng>,
    pub(super) mishaps: Mishaps,
    pub(super) late: Rc<Late>,
}

impl Requests {
    pub(super) fn new(pd: &str, seed: u64, mishaps: Mishaps, late: &Rc<Late>) -> Rc<Requests> {
        let mut prng = Prng::new(seed);
        let client = Rc::new(Client::arbitrary(pd, &mut prng));
        Rc::new(Requests { client, prng: RefCell::new(prng), mishaps, late: late.clone() })
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.prng.borrow_mut().below(bound)
    }

    pub(super) fn one_in(&self, n: u64) -> bool {
        self.prng.borrow_mut().one_in(n)
    }

    /// Waits for up to so many milliseconds.
    pub(super) async fn pause(&self, millis: u64) {
        executor::sleep(Duration::from_micros(self.below(millis * 1000 + 1))).await;
    }

    /// A fresh timestamp.
    ///
    /// # Errors
    /// If the placement driver gives none for some seconds.
    pub(super) async fn timestamp(&self) -> Result<u64, Lost> {
        let (mut backoff, before) = (Backoff::new(PD_LIMIT), self.late.newest_ts.get());
        loop {
            match self.client.pd.timestamp().await {
                Ok(ts) => {
                    assert!(ts > before, "timestamp {ts} was given out after {before}");
                    self.late.newest_ts.set(ts.max(self.late.newest_ts.get()));
                    return Ok(ts);
                }
                Err(_) if backoff.wait(Wait::PdRpc).await => {}
                Err(status) => return Err(Lost::Refused(status.message)),
            }
        }
    }

    /// The region of a key, as far as this client knows.
    ///
    /// # Errors
    /// If the placement driver does not know.
    pub(super) async fn locate(&self, key: &[u8]) -> Result<Rc<CachedRegion>, Lost> {
        let place = self.client.locate(&encode(key), &mut Backoff::new(PD_LIMIT)).await;
        place.map_err(|failure| Lost::Refused(failure.why))
    }

    /// Keys by the region that holds them, as far as this client knows.
    ///
    /// # Errors
    /// If the placement driver does not know.
    pub(super) async fn by_region(&self, keys: &[Bytes]) -> Result<Vec<Vec<Bytes>>, Lost> {
        let mut groups: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for key in keys {
            let place = self.locate(key).await?;
            groups.entry(place.region.id).or_default().push(key.clone());
        }
        Ok(groups.into_values().collect())
    }

    /// Sends a command to the region of `key`, as part of `call`. Copies of it count as attempts of unknown outcome.
    ///
    /// # Errors
    /// Unless that says to give up, the caller groups its keys again and retries: the wait for that is over.
    pub(super) async fn send<C: RegionCommand>(
        &self,
        call: &mut Call,
        key: &Bytes,
        command: &C,
    ) -> Result<C::Answer, Failure> {
        let place = self.client.locate(&encode(key), &mut call.backoff).await?;
        self.send_in(call, &place, key, command).await
    }

    async fn send_in<C: RegionCommand>(
        &self,
        call: &mut Call,
        place: &Rc<CachedRegion>,
        key: &Bytes,
        command: &C,
    ) -> Result<C::Answer, Failure> {
        call.unknown_attempts += self.copy_sometimes(key, command);
        match send(&self.client, call, place, command).await {
            Err(failure) if failure.next == Next::Relocate && !call.backoff.wait(Wait::RegionMiss).await => {
                Err(Failure { next: Next::GiveUp, ..failure })
            }
            result => result,
        }
    }

    /// Sends a command to `key`'s region as it is known now: to its leader or, with a `replica`, first to that peer.
    ///
    /// # Errors
    /// [`Lost`].
    pub(super) async fn once<C: RegionCommand>(
        &self,
        key: &Bytes,
        command: &C,
        replica: Option<u64>,
        is_retry: bool,
    ) -> Result<C::Answer, Lost> {
        let mut call = Call { is_retry, ..self.client.write_call(route(replica)) };
        self.send(&mut call, key, command).await.map_err(|failure| lost(&call, failure))
    }

    /// The same for the leader of a region that holds `key`. Who goes on where a region ends must ask this way: the next look
    /// may find another one.
    ///
    /// # Errors
    /// [`Lost`].
    pub(super) async fn once_in<C: RegionCommand>(
        &self,
        place: Rc<CachedRegion>,
        key: &Bytes,
        command: &C,
    ) -> Result<C::Answer, Lost> {
        let mut call = self.client.write_call(Route::Leader);
        self.send_in(&mut call, &place, key, command).await.map_err(|failure| lost(&call, failure))
    }

    /// A single attempt, which tells what one peer says.
    ///
    /// # Errors
    /// [`Lost`].
    pub(super) async fn probe<C: RegionCommand>(
        &self,
        key: &Bytes,
        command: &C,
        replica: Option<u64>,
    ) -> Result<C::Answer, Lost> {
        let mut call = self.client.call(route(replica)).once();
        self.send(&mut call, key, command).await.map_err(|failure| lost(&call, failure))
    }

    /// Sends a read at `ts`, which PD has not given out yet, as a stale read to the peer with this number. Returns whether it
    /// was served.
    pub(super) async fn read_ahead(&self, key: &Bytes, ts: u64, peer: u64) -> bool {
        let Ok(place) = self.locate(key).await else { return false };
        // One attempt: client-go would retry it as an ordinary read at the leader, which raises `max_ts` in TiKV, too.
        let mut call = self.client.call(Route::StaleRead(peer as usize)).once();
        let request = kv::GetRequest { key: key.clone(), version: ts, ..Default::default() };
        send(&self.client, &mut call, &place, &request).await.is_ok()
    }

    /// Returns the number of copies.
    fn copy_sometimes<C: RegionCommand>(&self, key: &Bytes, command: &C) -> u32 {
        let twice = self.one_in(self.mishaps.twice_one_in);
        let late = self.one_in(self.mishaps.late_one_in);
        if twice {
            let wait = Duration::from_micros(self.below(20_000));
            self.copy(key, command, wait, 0);
        }
        if late {
            let wait = self.below([500, 5000, 30_000][self.below(3) as usize]);
            let wait = Duration::from_millis(wait.min(self.mishaps.late_ms_max));
            let phase = 1 + self.below(2) as u8;
            self.copy(key, command, wait, phase);
        }
        u32::from(twice) + u32::from(late)
    }

    /// Tries until there is an answer or the budget is used up, whichever region has `key`.
    ///
    /// # Errors
    /// [`Lost::Unknown`] if any attempt may have been done.
    pub(super) async fn call<C: RegionCommand>(&self, key: &Bytes, command: &C) -> Result<C::Answer, Lost> {
        let mut call = self.client.write_call(Route::Leader);
        loop {
            match self.send(&mut call, key, command).await {
                Ok(answer) => return Ok(answer),
                Err(failure) if failure.next == Next::GiveUp => return Err(lost(&call, failure)),
                Err(_) => {}
            }
        }
    }

    /// Sends the command once more, after `wait` or once its phase has come.
    fn copy<C: RegionCommand>(&self, key: &Bytes, command: &C, wait: Duration, phase: u8) {
        let (client, late, key, command) = (self.client.clone(), self.late.clone(), key.clone(), command.clone());
        let waits = (phase, start_ts(&command));
        *late.waiting.borrow_mut().entry(waits).or_default() += 1;
        executor::spawn_local(Class::Foreground, async move {
            let due = executor::now() + wait;
            while executor::now() < due && (phase == 0 || late.phase.get() < phase) {
                executor::sleep(LATE_LOOK.min(due.since(executor::now()))).await;
            }
            // What the cache knows may be old by now: a second attempt asks anew.
            for _ in 0..3 {
                let mut call = client.call(Route::Leader).once();
                let Ok(place) = client.locate(&encode(&key), &mut call.backoff).await else { continue };
                if send(&client, &mut call, &place, &command).await.is_ok() || call.unknown_attempts > 0 {
                    break;
                }
            }
            late.sent.set(late.sent.get() + 1);
            let mut waiting = late.waiting.borrow_mut();
            if let Some(count) = waiting.get_mut(&waits) {
                *count -= 1;
            }
            waiting.retain(|_, count| *count > 0);
        });
    }
}

/// When the transaction began that a command is about; `u64::MAX` for one that is about none.
fn start_ts(command: &dyn Any) -> u64 {
    macro_rules! began {
        ($($request:ident: $field:ident,)+) => {
            $(if let Some(request) = command.downcast_ref::<kv::$request>() {
                // A decision on all locks of a region names its transaction elsewhere. It changes nothing once they are gone.
                return if request.$field == 0 { u64::MAX } else { request.$field };
            })+
        };
    }
    began! {
        PrewriteRequest: start_version,
        FlushRequest: start_ts,
        CommitRequest: start_version,
        CleanupRequest: start_version,
        BatchRollbackRequest: start_version,
        ResolveLockRequest: start_version,
        CheckTxnStatusRequest: lock_ts,
        TxnHeartBeatRequest: start_version,
        CheckSecondaryLocksRequest: start_version,
        PessimisticLockRequest: start_version,
        PessimisticRollbackRequest: start_version,
    }
    u64::MAX
}

fn lost(call: &Call, failure: Failure) -> Lost {
    if call.unknown_attempts > 0 { Lost::Unknown(failure.why) } else { Lost::Refused(failure.why) }
}

/// Replicas of this number or a higher one are asked for a stale read. Every count of peers divides it.
pub(super) const STALE_FROM: u64 = 60;

fn route(replica: Option<u64>) -> Route {
    match replica {
        None => Route::Leader,
        Some(number @ ..STALE_FROM) => Route::ReplicaRead(number as usize),
        Some(number) => Route::StaleRead(number as usize),
    }
}

async fn send<C: RegionCommand>(
    client: &Client,
    call: &mut Call,
    place: &Rc<CachedRegion>,
    command: &C,
) -> Result<C::Answer, Failure> {
    let response = client.send(call, place, async |stub, context, cx| {
        let mut command = command.clone();
        let kv::Context { resolved_locks, committed_locks, .. } = command.context().take().unwrap_or_default();
        *command.context() = Some(kv::Context { resolved_locks, committed_locks, ..context });
        let mut answer = command.send(&stub, cx).await?;
        Ok((C::region_error(&mut answer), answer))
    });
    Box::pin(response).await
}

/// Where the part that `place` has of a range up to `end` ends.
///
/// # Errors
/// If the region ends within a key.
pub(super) fn part_end(place: &CachedRegion, end: &Bytes) -> Result<Bytes, Lost> {
    if place.region.end_key.is_empty() {
        return Ok(end.clone());
    }
    match base::codec::decode_memcomparable(&place.region.end_key) {
        Ok((key, _)) => Ok(Bytes::from(key).min(end.clone())),
        Err(_) => Err(Lost::Refused("a region ends within a key".into())),
    }
}

/// A client's key as it is stored, by which regions are cut.
pub(super) fn encode(key: &[u8]) -> Vec<u8> {
    base::codec::memcomparable(key)
}
