//! How soon a node serves again after it was killed with writes that only its log had.

use base::Prng;
use proto::kvrpcpb::RawGetRequest;

use crate::client::tikv::Carriage;
use crate::load::Load;
use crate::load::pace::Pace;
use crate::scenarios::{Found, Run};
use crate::server::cluster::ClusterConfig;
use crate::server::multi_node::Fleet;
use crate::suite::MANY;
use crate::workload::data::{RAW, VALUE_BYTES, key};
use crate::workload::raw::{self, RawOperation, RawWork};

/// Log without a flush that is enough, and settings with which a node does not flush up to there.
pub(crate) const UNFLUSHED_BYTES: u64 = 256 << 20;
const SETTINGS: &str = "[basalt]\nreplay-cap = \"576MiB\"\nflush-min-size = \"576MiB\"\n";
/// The node is written to for so many windows at most: a minute in a usual run.
const WINDOWS: u32 = 30;
/// Looks at its log in each of them.
const LOOKS: u32 = 20;

/// A node that was killed and started again.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Restart {
    pub(crate) server: String,
    /// Log that no flush of the engine covered, and that is replayed.
    pub(crate) unflushed_bytes: u64,
    /// From the start of the process until it says that it is ready, and until a client that is new has its first answer.
    pub(crate) ready_seconds: f64,
    pub(crate) answer_seconds: f64,
}

/// Writes to a node of its own, kills it and starts it again.
///
/// # Errors
/// If it does not start the first time.
pub(crate) async fn run(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("restart");
    let config = ClusterConfig { settings: SETTINGS, ..run.cluster(&io, &folder) };
    let mut fleet = Fleet::start(config, run.cpus, 1).await?;
    let mut found = Found::default();
    match measure(&run, &io, &mut fleet).await {
        Ok(restart) => found.restarts.push(restart),
        Err(error) => found.failure = Some(error),
    }
    fleet.stop().await;
    Ok(found)
}

async fn measure(run: &Run, io: &str, fleet: &mut Fleet<'_>) -> Result<Restart, String> {
    let unflushed_bytes = fill(run, fleet).await?;
    eprintln!("{io}: kill with {} MiB unflushed", unflushed_bytes >> 20);
    fleet.kill(0).await;
    let begin = executor::now();
    fleet.launch(0).await?;
    let ready_seconds = executor::now().since(begin).as_secs_f64();
    let client = fleet.client().await?;
    let answer_seconds = executor::now().since(begin).as_secs_f64();
    let key = key(RAW, 0);
    let request = RawGetRequest { key: key.clone(), ..Default::default() };
    let answer = client.ask((0, Carriage::Unary), &key, request).await?;
    if answer.value.len() != VALUE_BYTES {
        return Err(format!("a key is lost after a restart: {answer:?}"));
    }
    Ok(Restart { server: io.to_owned(), unflushed_bytes, ready_seconds, answer_seconds })
}

/// Writes until there is enough or the time is over. Returns how many bytes of the log no flush covers.
async fn fill(run: &Run, fleet: &Fleet<'_>) -> Result<u64, String> {
    let (client, watched, settings) = (fleet.client().await?, fleet.watched()?, run.settings);
    let mut prng = Prng::new(settings.seed);
    raw::write_all(&client, settings.keys, VALUE_BYTES, |number| key(RAW, number), &mut prng).await?;
    let way = (RawOperation::Put, Carriage::Batched);
    let crew = RawWork::crew(&client, way, raw::spread(way.1, MANY), settings.keys, &mut prng);
    let load = Load::start(crew, Pace::Closed);
    let mut unflushed = 0;
    for _ in 0..WINDOWS * LOOKS {
        executor::sleep(settings.window / LOOKS).await;
        unflushed = watched.counters().await?.value("basalt_shard_log_unflushed_bytes") as u64;
        if unflushed >= UNFLUSHED_BYTES || load.has_failed() {
            break;
        }
    }
    load.stop().await?;
    Ok(unflushed)
}
