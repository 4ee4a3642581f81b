//! Writers that never stop, one for each of a few keys: how long each key could not be written, whether anything that was
//! acknowledged is gone, and which errors the client has handed to its caller. [`Believers`] read the keys by what they knew
//! before something went wrong.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tikv_client::{Config, RawClient};
use tokio::task::JoinHandle;

use crate::certificates::secured;
use crate::cluster::Cluster;

/// How long a key may be unwritable before a test gives up.
const PATIENCE: Duration = Duration::from_secs(60);
/// Between two writes of a key, or two reads by one client.
const PAUSE: Duration = Duration::from_millis(10);
/// Keys of [`Probes::among_regions`].
const PROBES: u64 = 24;
/// How many clients read in turn, and how long a turn is.
const BELIEVERS: u32 = 10;
const TURN: Duration = Duration::from_millis(500);

/// What is known of one key, which one task writes.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// The highest value that was acknowledged, and that was sent.
    sure: u64,
    sent: u64,
    /// When the put that was acknowledged last had begun, and when it was acknowledged.
    last: Option<(Instant, Instant)>,
    /// The longest that a put took from when the one before it was acknowledged.
    longest: Duration,
}

#[derive(Default)]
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

    fn note<T>(&self, key: &[u8], note: impl FnOnce(&mut Known) -> T) -> T {
        note(self.keys().entry(key.to_vec()).or_default())
    }

    fn is_done(&self) -> bool {
        self.done.load(Ordering::Relaxed)
    }

    fn errors(&self) -> MutexGuard<'_, Vec<String>> {
        self.errors.lock().expect("no panic while locked")
    }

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

    /// Reads a key: what was acknowledged before must be seen, and nothing that was not sent by the end.
    async fn read(&self, client: &RawClient, key: &[u8]) -> Result<(), String> {
        let name = String::from_utf8_lossy(key);
        let sure = self.note(key, |known| known.sure);
        let found = client.get(key.to_vec()).await.map_err(|error| format!("a get of {name}: {error:?}"))?;
        let found = found.map_or(0, |value| String::from_utf8(value).expect("text").parse().expect("a number"));
        let sent = self.note(key, |known| known.sent);
        assert!((sure..=sent).contains(&found), "{name} holds {found}, acknowledged was {sure}, sent {sent}");
        Ok(())
    }
}

/// See the module.
pub struct Probes {
    books: Arc<Books>,
    tasks: Vec<JoinHandle<()>>,
    pd: String,
}

/// A client of the cluster whose placement driver is at `pd`.
///
/// # Panics
/// If there is no cluster.
pub async fn client(pd: &str) -> RawClient {
    client_for(pd, Duration::from_secs(10)).await
}

/// The same, one that waits for so long for each answer.
async fn client_for(pd: &str, timeout: Duration) -> RawClient {
    let config = secured(Config::default().with_timeout(timeout));
    RawClient::new_with_config(vec![pd.to_string()], config).await.expect("a client")
}

/// Puts rising numbers until the end, whatever becomes of each.
async fn probe(client: RawClient, key: Vec<u8>, books: Arc<Books>) {
    while !books.is_done() {
        let begun = Instant::now();
        let next = books.note(&key, |known| {
            known.sent += 1;
            known.sent
        });
        match client.put(key.clone(), next.to_string().into_bytes()).await {
            Ok(()) => {
                books.acknowledged.fetch_add(1, Ordering::Relaxed);
                books.note(&key, |known| {
                    let now = Instant::now();
                    let before = known.last.map_or(begun, |(_, acknowledged)| acknowledged);
                    (known.sure, known.last) = (next, Some((begun, now)));
                    known.longest = known.longest.max(now - before);
                });
            }
            Err(error) => books.errors().push(format!("a put of {}: {error:?}", String::from_utf8_lossy(&key))),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl Probes {
    /// Starts to write `keys` through one client.
    pub async fn start(pd: &str, keys: impl IntoIterator<Item = Vec<u8>>) -> Probes {
        let client = client(pd).await;
        Probes::through(pd, keys.into_iter().map(|key| (client.clone(), key)))
    }

    /// The same, each through a client of its own that waits for so long for an answer: one client asks the placement driver for
    /// one region after the other, and would wait for each in turn while nobody answers.
    pub async fn start_apart(pd: &str, timeout: Duration, keys: impl IntoIterator<Item = Vec<u8>>) -> Probes {
        let mut all = Vec::new();
        for key in keys {
            all.push((client_for(pd, timeout).await, key));
        }
        Probes::through(pd, all)
    }

    fn through(pd: &str, keys: impl IntoIterator<Item = (RawClient, Vec<u8>)>) -> Probes {
        let books = Arc::<Books>::default();
        let tasks = keys.into_iter().map(|(client, key)| {
            // Known before it is written to.
            books.note(&key, |_| ());
            tokio::spawn(probe(client, key, books.clone()))
        });
        Probes { tasks: tasks.collect(), books, pd: pd.to_string() }
    }

    /// Writes to three nodes until they have some regions, which takes [`leader_kills::CONFIG`](crate::leader_kills::CONFIG), and starts to
    /// write keys in all parts of them.
    ///
    /// # Panics
    /// If there are hardly any regions.
    pub async fn among_regions(cluster: &Cluster) -> Probes {
        let loader = client(&cluster.pd).await;
        // Every tenth key is probed; the others make regions.
        for i in 0..PROBES * 10 {
            loader.put(format!("probe-{i:05}").into_bytes(), b"0".to_vec()).await.expect("a put");
        }
        tokio::task::block_in_place(|| cluster.wait_for_replicas(3));
        let regions = cluster.regions().len();
        println!("{regions} regions, {PROBES} keys probed");
        assert!(regions > 5, "{regions} regions");
        Probes::start(&cluster.pd, (0..PROBES).map(|i| format!("probe-{:05}", i * 10).into_bytes())).await
    }

    /// Reads all keys, too, until the end, and checks them as [`Probes::check`] does. Errors are noted.
    pub async fn read_too(&mut self) {
        let (client, books) = (client(&self.pd).await, self.books.clone());
        self.tasks.push(tokio::spawn(async move {
            while !books.is_done() {
                if let Err(error) = books.read_all(&client).await {
                    books.errors().push(error);
                }
                tokio::time::sleep(PAUSE).await;
            }
        }));
    }

    /// What the client has handed to its caller instead of an answer.
    pub fn errors(&self) -> Vec<String> {
        self.books.errors().clone()
    }

    /// Writes that were acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.books.acknowledged.load(Ordering::Relaxed)
    }

    /// How long each key could not be written after `since`, sorted: until the first acknowledgement of a put that began
    /// later.
    ///
    /// # Panics
    /// If a key cannot be written for a minute.
    pub async fn gaps(&self, since: Instant) -> Vec<Duration> {
        let mut gaps = BTreeMap::new();
        let (limit, keys) = (Instant::now() + PATIENCE, self.books.keys().len());
        while gaps.len() < keys {
            assert!(Instant::now() < limit, "only {} of {keys} keys can be written", gaps.len());
            for (key, known) in self.books.keys().iter() {
                if let Some((_, acknowledged)) = known.last.filter(|(begun, _)| *begun > since) {
                    gaps.entry(key.clone()).or_insert(acknowledged - since);
                }
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let mut gaps: Vec<Duration> = gaps.into_values().collect();
        gaps.sort_unstable();
        gaps
    }

    /// The longest time from one acknowledgement to the next of each key since this was asked last, sorted.
    pub fn longest(&self) -> Vec<Duration> {
        self.longest_of(|_| true)
    }

    /// The same of some keys. What was known of the others is forgotten, too.
    pub fn longest_of(&self, is_meant: impl Fn(&[u8]) -> bool) -> Vec<Duration> {
        let mut keys = self.books.keys();
        let taken = keys.iter_mut().map(|(key, known)| (key, std::mem::take(&mut known.longest)));
        let mut longest: Vec<Duration> = taken.filter(|(key, _)| is_meant(key)).map(|(_, longest)| longest).collect();
        longest.sort_unstable();
        longest
    }

    /// Reads all keys through a new client: what was acknowledged before the read must be seen, and nothing that was not
    /// sent after it.
    ///
    /// # Panics
    /// If it is not so, or a key cannot be read.
    pub async fn check(&self) {
        self.books.read_all(&client(&self.pd).await).await.expect("every key can be read");
    }

    /// Clients that have read all keys, and know from that who leads them.
    ///
    /// # Panics
    /// As [`Probes::check`].
    pub async fn believers(&self) -> Believers {
        let mut clients = Vec::new();
        for _ in 0..BELIEVERS {
            let client = client(&self.pd).await;
            self.books.read_all(&client).await.expect("every key can be read");
            clients.push(client);
        }
        Believers { clients, books: self.books.clone() }
    }

    /// Ends the writers, and checks once more.
    ///
    /// # Panics
    /// As [`Probes::check`].
    pub async fn finish(mut self) {
        self.books.done.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            task.await.expect("a probe");
        }
        self.check().await;
    }
}

/// Clients that go by the leaders of a moment ago until they are told otherwise.
pub struct Believers {
    clients: Vec<RawClient>,
    books: Arc<Books>,
}

impl Believers {
    /// Has each of them read all keys for half a second, one after the other: at any time of these five seconds somebody asks who
    /// has not been told of another leader yet. Answers how many reads were served of all keys, and of the key with the fewest.
    ///
    /// # Panics
    /// If a read misses what was acknowledged before it began.
    pub async fn read(self) -> (u64, u64) {
        let (begun, mut readers) = (Instant::now(), Vec::new());
        for key in self.books.names() {
            let turns = (0..).map(|turn| begun + TURN * turn).zip(&self.clients);
            let turns = turns.map(|(from, client)| read_from(from, client.clone(), key.clone(), self.books.clone()));
            readers.push(turns.map(tokio::spawn).collect::<Vec<_>>());
        }
        let (mut all, mut fewest) = (0, u64::MAX);
        for turns in readers {
            let mut served = 0;
            for turn in turns {
                served += turn.await.expect("nothing stale");
            }
            (all, fewest) = (all + served, fewest.min(served));
        }
        (all, fewest)
    }
}

/// Reads a key for a turn that begins at `from`; counts the reads that were served.
async fn read_from(from: Instant, client: RawClient, key: Vec<u8>, books: Arc<Books>) -> u64 {
    tokio::time::sleep_until(from.into()).await;
    let mut served = 0;
    while from.elapsed() < TURN {
        served += u64::from(books.read(&client, &key).await.is_ok());
        tokio::time::sleep(PAUSE).await;
    }
    served
}

/// p50, p90, p99 and the greatest of sorted times, in words.
pub fn quantiles(sorted: &[Duration]) -> String {
    let at = |percent: usize| sorted[(sorted.len() - 1) * percent / 100];
    format!("p50 {:?}, p90 {:?}, p99 {:?}, at most {:?}", at(50), at(90), at(99), at(100))
}
