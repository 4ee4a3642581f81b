//! Commands of transactions on their way to the leader of their region: tried again where that is safe, now and then sent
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
use proto::rpc::Status;

use crate::client::{self, CachedRegion, Client};

/// Budget of one command, all attempts together.
const LIMIT: Duration = Duration::from_secs(5);
/// Deadline of one attempt.
const ATTEMPT: Duration = Duration::from_secs(2);
/// The longest time between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(200);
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
        let client = Rc::new(Client::new(pd));
        Rc::new(Requests { client, prng: RefCell::new(Prng::new(seed)), mishaps, late: late.clone() })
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
        let (started, before) = (executor::now(), self.late.newest_ts.get());
        loop {
            match self.client.timestamp().await {
                Ok(ts) => {
                    assert!(ts > before, "timestamp {ts} was given out after {before}");
                    self.late.newest_ts.set(ts.max(self.late.newest_ts.get()));
                    return Ok(ts);
                }
                Err(status) if executor::now().since(started) >= LIMIT => return Err(Lost::Refused(status.message)),
                Err(_) => executor::sleep(PAUSE_MAX).await,
            }
        }
    }

    /// Keys by the region that holds them, as far as this client knows.
    ///
    /// # Errors
    /// If the placement driver does not know.
    pub(super) async fn by_region(&self, keys: &[Bytes]) -> Result<Vec<Vec<Bytes>>, Lost> {
        let mut groups: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for key in keys {
            let place = self.client.locate(&encode(key)).await.map_err(|status| Lost::Refused(status.message))?;
            groups.entry(place.region.id).or_default().push(key.clone());
        }
        Ok(groups.into_values().collect())
    }

    /// One attempt at the leader of `key`'s region or, with a `replica`, at another one of its peers.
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
        self.copy_sometimes(key, command);
        let place = self.client.locate(&encode(key)).await.map_err(refused)?;
        attempt(&self.client, place, key, command, replica, is_retry).await
    }

    /// One attempt at the leader of a region that holds `key`. Who goes on where a region ends must ask this way: the next look
    /// may find another one.
    ///
    /// # Errors
    /// [`Lost`].
    pub(super) async fn once_in<C: RegionCommand>(
        &self,
        place: CachedRegion,
        key: &Bytes,
        command: &C,
    ) -> Result<C::Answer, Lost> {
        self.copy_sometimes(key, command);
        attempt(&self.client, place, key, command, None, false).await
    }

    fn copy_sometimes<C: RegionCommand>(&self, key: &Bytes, command: &C) {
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
    }

    /// Tries until there is an answer or the budget is used up.
    ///
    /// # Errors
    /// [`Lost::Unknown`] if any attempt may have been done.
    pub(super) async fn call<C: RegionCommand>(&self, key: &Bytes, command: &C) -> Result<C::Answer, Lost> {
        let started = executor::now();
        let (mut maybe, mut pause) = (None, Duration::from_millis(2));
        for attempts in 0.. {
            let last = match self.once(key, command, None, attempts > 0).await {
                Ok(answer) => return Ok(answer),
                Err(Lost::Refused(why)) => why,
                Err(Lost::Unknown(why)) => maybe.insert(why).clone(),
            };
            if executor::now().since(started) >= LIMIT {
                return Err(maybe.map_or(Lost::Refused(last), Lost::Unknown));
            }
            executor::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
        unreachable!("the loop has no end of its own")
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
                let Ok(place) = client.locate(&encode(&key)).await else { continue };
                if !matches!(attempt(&client, place, &key, &command, None, false).await, Err(Lost::Refused(_))) {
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

fn refused(status: Status) -> Lost {
    Lost::Refused(status.message)
}

/// Replicas of this number or a higher one are asked for a stale read. Every count of peers divides it.
pub(super) const STALE_FROM: u64 = 60;

async fn attempt<C: RegionCommand>(
    client: &Client,
    place: CachedRegion,
    key: &Bytes,
    command: &C,
    replica: Option<u64>,
    is_retry: bool,
) -> Result<C::Answer, Lost> {
    let stored = encode(key);
    let peers = &place.region.peers;
    let peer = replica.map_or(place.leader, |replica| peers[(replica % peers.len() as u64) as usize]);
    let to = client.store(peer.store_id).await.map_err(refused)?;
    let mut command = command.clone();
    let context = command.context().get_or_insert_default();
    context.region_id = place.region.id;
    context.region_epoch = place.region.region_epoch;
    context.peer = Some(peer);
    context.replica_read = replica.is_some_and(|replica| replica < STALE_FROM);
    context.stale_read = replica.is_some_and(|replica| replica >= STALE_FROM);
    context.is_retry_request = is_retry;
    match command.send(&to, client::call(ATTEMPT)).await {
        Err(status) => {
            client.doubt(&stored);
            Err(Lost::Unknown(status.message))
        }
        Ok(mut answer) => match C::region_error(&mut answer) {
            None => Ok(answer),
            Some(error) if client.learn(&stored, &place, &error) => Err(Lost::Unknown(error.message)),
            Some(error) => Err(Lost::Refused(error.message)),
        },
    }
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
