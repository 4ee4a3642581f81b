//! Availability probes: one continuous writer per key. They measure write outages, detect lost writes and collect the
//! errors that the client returns. [`StaleRouteReaders`] read the keys using leaders cached before a fault.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tikv_client::{Config, RawClient};
use tokio::task::JoinHandle;

use crate::certificates::with_shared_tls;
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
struct KeyState {
    /// The highest value acknowledged.
    acked: u64,
    /// The highest value sent.
    sent: u64,
    /// Start and acknowledgement times of the last acknowledged put.
    last: Option<(Instant, Instant)>,
    /// The longest time between two acknowledgements.
    longest: Duration,
}

#[derive(Default)]
struct History {
    keys: Mutex<BTreeMap<Vec<u8>, KeyState>>,
    acknowledged: AtomicU64,
    errors: Mutex<Vec<String>>,
    done: AtomicBool,
}

impl History {
    fn keys(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, KeyState>> {
        self.keys.lock().expect("no panic while locked")
    }

    fn with_key<T>(&self, key: &[u8], update: impl FnOnce(&mut KeyState) -> T) -> T {
        update(self.keys().entry(key.to_vec()).or_default())
    }

    fn is_done(&self) -> bool {
        self.done.load(Ordering::Relaxed)
    }

    fn errors(&self) -> MutexGuard<'_, Vec<String>> {
        self.errors.lock().expect("no panic while locked")
    }

    fn key_list(&self) -> Vec<Vec<u8>> {
        self.keys().keys().cloned().collect()
    }

    /// Reads all keys, up to the first error.
    async fn read_all(&self, client: &RawClient) -> Result<(), String> {
        for key in self.key_list() {
            self.read(client, &key).await?;
        }
        Ok(())
    }

    /// Reads a key and checks that its value lies between the last acknowledged and the last sent.
    async fn read(&self, client: &RawClient, key: &[u8]) -> Result<(), String> {
        let name = String::from_utf8_lossy(key);
        let acked = self.with_key(key, |state| state.acked);
        let found = client.get(key.to_vec()).await.map_err(|error| format!("failed to get {name}: {error:?}"))?;
        let found = found.map_or(0, |value| String::from_utf8(value).expect("text").parse().expect("a number"));
        let sent = self.with_key(key, |state| state.sent);
        assert!((acked..=sent).contains(&found), "{name} is {found}, but {acked} was acknowledged and {sent} was sent");
        Ok(())
    }
}

/// A set of running probes.
pub struct Probes {
    history: Arc<History>,
    tasks: Vec<JoinHandle<()>>,
    pd: String,
}

/// Connects a raw client through the PD at `pd`.
///
/// # Panics
/// If the connection fails.
pub async fn client(pd: &str) -> RawClient {
    client_with_timeout(pd, Duration::from_secs(10)).await
}

async fn client_with_timeout(pd: &str, timeout: Duration) -> RawClient {
    let config = with_shared_tls(Config::default().with_timeout(timeout));
    RawClient::new_with_config(vec![pd.to_string()], config).await.expect("a client")
}

/// Puts increasing numbers until stopped, and records each outcome.
async fn probe(client: RawClient, key: Vec<u8>, history: Arc<History>) {
    while !history.is_done() {
        let started = Instant::now();
        let next = history.with_key(&key, |state| {
            state.sent += 1;
            state.sent
        });
        match client.put(key.clone(), next.to_string().into_bytes()).await {
            Ok(()) => {
                history.acknowledged.fetch_add(1, Ordering::Relaxed);
                history.with_key(&key, |state| {
                    let now = Instant::now();
                    let before = state.last.map_or(started, |(_, acknowledged)| acknowledged);
                    (state.acked, state.last) = (next, Some((started, now)));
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
        Probes::spawn(pd, keys.into_iter().map(|key| (client.clone(), key)))
    }

    /// Like [`Probes::start`], but with one client per key and the given request timeout. A shared client looks regions
    /// up one at a time, so its timeouts would add up while PD is unreachable.
    pub async fn start_with_own_clients(
        pd: &str,
        timeout: Duration,
        keys: impl IntoIterator<Item = Vec<u8>>,
    ) -> Probes {
        let mut all = Vec::new();
        for key in keys {
            all.push((client_with_timeout(pd, timeout).await, key));
        }
        Probes::spawn(pd, all)
    }

    fn spawn(pd: &str, keys: impl IntoIterator<Item = (RawClient, Vec<u8>)>) -> Probes {
        let history = Arc::<History>::default();
        let tasks = keys.into_iter().map(|(client, key)| {
            // Register the key before its first write.
            history.with_key(&key, |_| ());
            tokio::spawn(probe(client, key, history.clone()))
        });
        Probes { tasks: tasks.collect(), history, pd: pd.to_string() }
    }

    /// Loads a three-node cluster until it has several regions, then probes keys across all of them. The cluster must
    /// use [`leader_kills::CONFIG`](crate::leader_kills::CONFIG).
    ///
    /// # Panics
    /// If the cluster has five regions or fewer.
    pub async fn across_regions(cluster: &Cluster) -> Probes {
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
    pub async fn start_reader(&mut self) {
        let (client, history) = (client(&self.pd).await, self.history.clone());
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
        self.history.errors().clone()
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> u64 {
        self.history.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns each key's write outage, sorted: the time from `since` until a put that started later is acknowledged.
    ///
    /// # Panics
    /// If a key stays unwritable for a minute.
    pub async fn outages(&self, since: Instant) -> Vec<Duration> {
        let mut gaps = BTreeMap::new();
        let (limit, keys) = (Instant::now() + TIMEOUT, self.history.keys().len());
        while gaps.len() < keys {
            assert!(Instant::now() < limit, "only {} of {keys} keys are writable", gaps.len());
            for (key, state) in self.history.keys().iter() {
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
    pub fn take_longest_gaps(&self) -> Vec<Duration> {
        self.take_longest_gaps_of(|_| true)
    }

    /// Like [`Probes::take_longest_gaps`], for the selected keys. Resets the gaps of all keys.
    pub fn take_longest_gaps_of(&self, is_selected: impl Fn(&[u8]) -> bool) -> Vec<Duration> {
        let mut keys = self.history.keys();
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
        self.history.read_all(&client(&self.pd).await).await.expect("every key can be read");
    }

    /// Returns clients that have read all keys and have therefore cached their leaders.
    ///
    /// # Panics
    /// See [`Probes::check`].
    pub async fn stale_route_readers(&self) -> StaleRouteReaders {
        let mut clients = Vec::new();
        for _ in 0..STALE_READERS {
            let client = client(&self.pd).await;
            self.history.read_all(&client).await.expect("every key can be read");
            clients.push(client);
        }
        StaleRouteReaders { clients, history: self.history.clone() }
    }

    /// Stops the writers and runs a final check.
    ///
    /// # Panics
    /// See [`Probes::check`].
    pub async fn finish(mut self) {
        self.history.done.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            task.await.expect("a probe");
        }
        self.check().await;
    }
}

/// Clients that use their cached leaders until a response redirects them.
pub struct StaleRouteReaders {
    clients: Vec<RawClient>,
    history: Arc<History>,
}

impl StaleRouteReaders {
    /// Lets each client in sequence read all keys for half a second, so that outdated routes are in use for the whole
    /// five seconds. Returns the total number of successful reads, and the lowest number for any key.
    ///
    /// # Panics
    /// If a read misses a write that was acknowledged before the read started.
    pub async fn read(self) -> (u64, u64) {
        let (started, mut readers) = (Instant::now(), Vec::new());
        for key in self.history.key_list() {
            let slots = (0..).map(|slot| started + READ_SLOT * slot).zip(&self.clients);
            let slots = slots.map(|(from, client)| read_from(from, client.clone(), key.clone(), self.history.clone()));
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
async fn read_from(from: Instant, client: RawClient, key: Vec<u8>, history: Arc<History>) -> u64 {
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
