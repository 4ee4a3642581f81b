//! Availability probes: one continuous writer per key. They measure write outages, detect lost writes and collect the
//! errors that the client returns. [`StaleRouteReaders`] read the keys using leaders cached before a fault.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tikv_client::{Config, RawClient};
use tokio::task::JoinHandle;

use crate::certificates::secured;
use crate::cluster::Cluster;

/// How long a key may be unwritable before a test gives up.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between two writes of a key, or two reads by one client.
const PAUSE: Duration = Duration::from_millis(10);
/// Number of keys that [`Probes::across_regions`] writes.
const PROBES: u64 = 24;
/// Number of clients in [`StaleRouteReaders`], and how long each one reads.
const STALE_READERS: u32 = 10;
const READ_SLOT: Duration = Duration::from_millis(500);

/// Write history of one key.
#[derive(Clone, Copy, Debug, Default)]
//RENAME Known KeyState
struct Known {
    /// The highest value acknowledged, and the highest sent.
    //RENAME sure acked
    sure: u64,
    sent: u64,
    /// Start and acknowledgement times of the last acknowledged put.
    last: Option<(Instant, Instant)>,
    /// The longest time between two acknowledgements.
    longest: Duration,
}

#[derive(Default)]
//RENAME Books History
struct Books {
    keys: Mutex<BTreeMap<Vec<u8>, Known>>,
    acknowledged: AtomicU64,
    errors: Mutex<Vec<String>>,
    done: AtomicBool,
}

impl Books {
    fn keys(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Known>> {
        self.keys.lock().expect("no panic while locked")
    }

    //RENAME note with_key
    fn note<T>(&self, key: &[u8], update: impl FnOnce(&mut Known) -> T) -> T {
        update(self.keys().entry(key.to_vec()).or_default())
    }

    fn is_done(&self) -> bool {
        self.done.load(Ordering::Relaxed)
    }

    fn errors(&self) -> MutexGuard<'_, Vec<String>> {
        self.errors.lock().expect("no panic while locked")
    }

    //RENAME names key_list
    fn names(&self) -> Vec<Vec<u8>> {
        self.keys().keys().cloned().collect()
    }

    /// Reads all keys, up to the first error.
    async fn read_all(&self, client: &RawClient) -> Result<(), String> {
        for key in self.names() {
            self.read(client, &key).await?;
        }
        Ok(())
    }

    /// Reads a key and checks that its value lies between the last acknowledged and the last sent.
    async fn read(&self, client: &RawClient, key: &[u8]) -> Result<(), String> {
        let name = String::from_utf8_lossy(key);
        let acked = self.note(key, |state| state.sure);
        let found = client.get(key.to_vec()).await.map_err(|error| format!("failed to get {name}: {error:?}"))?;
        let found = found.map_or(0, |value| String::from_utf8(value).expect("text").parse().expect("a number"));
        let sent = self.note(key, |state| state.sent);
        assert!((acked..=sent).contains(&found), "{name} is {found}, but {acked} was acknowledged and {sent} was sent");
        Ok(())
    }
}

/// A set of running probes.
pub struct Probes {
    //RENAME books history
    books: Arc<Books>,
    tasks: Vec<JoinHandle<()>>,
    pd: String,
}

/// Connects a raw client through the PD at `pd`.
///
/// # Panics
/// If the connection fails.
pub async fn client(pd: &str) -> RawClient {
    client_for(pd, Duration::from_secs(10)).await
}

//RENAME client_for client_with_timeout
async fn client_for(pd: &str, timeout: Duration) -> RawClient {
    let config = secured(Config::default().with_timeout(timeout));
    RawClient::new_with_config(vec![pd.to_string()], config).await.expect("a client")
}

/// Puts increasing numbers until stopped, and records each outcome.
async fn probe(client: RawClient, key: Vec<u8>, history: Arc<Books>) {
    while !history.is_done() {
        let started = Instant::now();
        let next = history.note(&key, |state| {
            state.sent += 1;
            state.sent
        });
        match client.put(key.clone(), next.to_string().into_bytes()).await {
            Ok(()) => {
                history.acknowledged.fetch_add(1, Ordering::Relaxed);
                history.note(&key, |state| {
                    let now = Instant::now();
                    let before = state.last.map_or(started, |(_, acknowledged)| acknowledged);
                    (state.sure, state.last) = (next, Some((started, now)));
                    state.longest = state.longest.max(now - before);
                });
            }
            Err(error) => history.errors().push(format!("failed to put {}: {error:?}", String::from_utf8_lossy(&key))),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl Probes {
    /// Starts writing `keys` through one client.
    pub async fn start(pd: &str, keys: impl IntoIterator<Item = Vec<u8>>) -> Probes {
        let client = client(pd).await;
        Probes::through(pd, keys.into_iter().map(|key| (client.clone(), key)))
    }

    /// Like [`Probes::start`], but with one client per key and the given request timeout. A shared client looks regions
    /// up one at a time, so its timeouts would add up while PD is unreachable.
    //RENAME start_apart start_with_own_clients
    pub async fn start_apart(pd: &str, timeout: Duration, keys: impl IntoIterator<Item = Vec<u8>>) -> Probes {
        let mut all = Vec::new();
        for key in keys {
            all.push((client_for(pd, timeout).await, key));
        }
        Probes::through(pd, all)
    }

    //RENAME through spawn
    fn through(pd: &str, keys: impl IntoIterator<Item = (RawClient, Vec<u8>)>) -> Probes {
        let history = Arc::<Books>::default();
        let tasks = keys.into_iter().map(|(client, key)| {
            // Register the key before its first write.
            history.note(&key, |_| ());
            tokio::spawn(probe(client, key, history.clone()))
        });
        Probes { tasks: tasks.collect(), books: history, pd: pd.to_string() }
    }

    /// Loads a three-node cluster until it has several regions, then probes keys across all of them. The cluster must
    /// use [`leader_kills::CONFIG`](crate::leader_kills::CONFIG).
    ///
    /// # Panics
    /// If the cluster has five regions or fewer.
    //RENAME among_regions across_regions
    pub async fn among_regions(cluster: &Cluster) -> Probes {
        let loader = client(&cluster.pd).await;
        // Every tenth key is probed. The others cause splits.
        for i in 0..PROBES * 10 {
            loader.put(format!("probe-{i:05}").into_bytes(), b"0".to_vec()).await.expect("a put");
        }
        tokio::task::block_in_place(|| cluster.wait_for_replicas(3));
        let regions = cluster.regions().len();
        println!("{regions} regions, {PROBES} keys probed");
        assert!(regions > 5, "{regions} regions");
        Probes::start(&cluster.pd, (0..PROBES).map(|i| format!("probe-{:05}", i * 10).into_bytes())).await
    }

    /// Also reads all keys continuously, with the checks of [`Probes::check`]. Records errors.
    //RENAME read_too start_reader
    pub async fn read_too(&mut self) {
        let (client, history) = (client(&self.pd).await, self.books.clone());
        self.tasks.push(tokio::spawn(async move {
            while !history.is_done() {
                if let Err(error) = history.read_all(&client).await {
                    history.errors().push(error);
                }
                tokio::time::sleep(PAUSE).await;
            }
        }));
    }

    /// Returns the errors that the client has returned so far.
    pub fn errors(&self) -> Vec<String> {
        self.books.errors().clone()
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> u64 {
        self.books.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns each key's write outage, sorted: the time from `since` until a put that started later is acknowledged.
    ///
    /// # Panics
    /// If a key stays unwritable for a minute.
    //RENAME gaps outages
    pub async fn gaps(&self, since: Instant) -> Vec<Duration> {
        let mut gaps = BTreeMap::new();
        let (limit, keys) = (Instant::now() + TIMEOUT, self.books.keys().len());
        while gaps.len() < keys {
            assert!(Instant::now() < limit, "only {} of {keys} keys are writable", gaps.len());
            for (key, state) in self.books.keys().iter() {
                if let Some((_, acknowledged)) = state.last.filter(|(started, _)| *started > since) {
                    gaps.entry(key.clone()).or_insert(acknowledged - since);
                }
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let mut gaps: Vec<Duration> = gaps.into_values().collect();
        gaps.sort_unstable();
        gaps
    }

    /// Returns each key's longest time between two acknowledgements since the previous call, sorted.
    //RENAME longest take_longest_gaps
    pub fn longest(&self) -> Vec<Duration> {
        self.longest_of(|_| true)
    }

    /// Like [`Probes::take_longest_gaps`], for the selected keys. Resets the gaps of all keys.
    //RENAME longest_of take_longest_gaps_of
    pub fn longest_of(&self, is_selected: impl Fn(&[u8]) -> bool) -> Vec<Duration> {
        let mut keys = self.books.keys();
        let taken = keys.iter_mut().map(|(key, state)| (key, std::mem::take(&mut state.longest)));
        let mut longest: Vec<Duration> =
            taken.filter(|(key, _)| is_selected(key)).map(|(_, longest)| longest).collect();
        longest.sort_unstable();
        longest
    }

    /// Reads all keys through a new client. Each value must lie between the last acknowledged and the last sent.
    ///
    /// # Panics
    /// If the check or a read fails.
    pub async fn check(&self) {
        self.books.read_all(&client(&self.pd).await).await.expect("every key can be read");
    }

    /// Returns clients that have read all keys and have therefore cached their leaders.
    ///
    /// # Panics
    /// See [`Probes::check`].
    //RENAME believers stale_route_readers
    pub async fn believers(&self) -> Believers {
        let mut clients = Vec::new();
        for _ in 0..STALE_READERS {
            let client = client(&self.pd).await;
            self.books.read_all(&client).await.expect("every key can be read");
            clients.push(client);
        }
        Believers { clients, books: self.books.clone() }
    }

    /// Stops the writers and runs a final check.
    ///
    /// # Panics
    /// See [`Probes::check`].
    pub async fn finish(mut self) {
        self.books.done.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            task.await.expect("a probe");
        }
        self.check().await;
    }
}

/// Clients that use their cached leaders until a response redirects them.
//RENAME Believers StaleRouteReaders
pub struct Believers {
    clients: Vec<RawClient>,
    //RENAME books history
    books: Arc<Books>,
}

impl Believers {
    /// Lets each client in sequence read all keys for half a second, so that outdated routes are in use for the whole
    /// five seconds. Returns the total number of successful reads, and the lowest number for any key.
    ///
    /// # Panics
    /// If a read misses a write that was acknowledged before the read started.
    pub async fn read(self) -> (u64, u64) {
        let (started, mut readers) = (Instant::now(), Vec::new());
        for key in self.books.names() {
            let slots = (0..).map(|slot| started + READ_SLOT * slot).zip(&self.clients);
            let slots = slots.map(|(from, client)| read_from(from, client.clone(), key.clone(), self.books.clone()));
            readers.push(slots.map(tokio::spawn).collect::<Vec<_>>());
        }
        let (mut all, mut fewest) = (0, u64::MAX);
        for slots in readers {
            let mut served = 0;
            for slot in slots {
                served += slot.await.expect("no stale read");
            }
            (all, fewest) = (all + served, fewest.min(served));
        }
        (all, fewest)
    }
}

/// Reads a key for one slot that starts at `from`. Returns the number of successful reads.
async fn read_from(from: Instant, client: RawClient, key: Vec<u8>, history: Arc<Books>) -> u64 {
    tokio::time::sleep_until(from.into()).await;
    let mut served = 0;
    while from.elapsed() < READ_SLOT {
        served += u64::from(history.read(&client, &key).await.is_ok());
        tokio::time::sleep(PAUSE).await;
    }
    served
}

/// Formats p50, p90, p99 and the maximum of sorted durations.
pub fn quantiles(sorted: &[Duration]) -> String {
    let at = |percent: usize| sorted[(sorted.len() - 1) * percent / 100];
    format!("p50 {:?}, p90 {:?}, p99 {:?}, max {:?}", at(50), at(90), at(99), at(100))
}
