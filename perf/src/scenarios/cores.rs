//! What a second core costs and brings, and what the number of clients' connections changes where there are several shards.

use std::rc::Rc;
use std::time::Duration;

use base::Prng;

use crate::case::{self, Cell, Name, Section};
use crate::client::http2::BATCH;
use crate::client::tikv::Carriage;
use crate::load::pace::Pace;
use crate::scenarios::pairs::Pairs;
use crate::scenarios::{Found, Run, on_a_node};
use crate::server::cluster::{Cluster, ClusterConfig};
use crate::server::monitor::Watched;
use crate::suite::{MANY, RAW_PATHS, Subject, raw_path};
use crate::workload::raw::{self, RawOperation, RawWork};

/// Shards, one for each core, and how many connections there are to them in turn.
const SHARDS: usize = 4;
pub(crate) const CONNECTIONS: [usize; 3] = [1, 4, 64];
/// Operations in flight there: a message for each of the most connections.
pub(crate) const OVER_CONNECTIONS: usize = CONNECTIONS[2] * BATCH;
/// Regions of the keys, so that each shard has some.
const REGIONS: u64 = 8;
/// Regions that have not moved for so long stay where they are: the node looks every second.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// Looks at them at most.
const SETTLE_LOOKS: u32 = 10;

/// The name of a cell with one core or two.
pub(crate) fn path(cores: usize, way: (RawOperation, Carriage)) -> String {
    format!("{}: {}", counted(cores, "core"), raw_path(way))
}

/// The name of a cell with so many connections to four.
pub(crate) fn path_over(connections: usize, operation: RawOperation) -> String {
    format!("{}, {}", path(SHARDS, (operation, Carriage::Batched)), counted(connections, "connection"))
}

/// `1 core`, `2 cores`.
fn counted(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Measures a node of one core and one of two in turn, and keeps the median pair of each path. They may use all CPUs, if the calling
/// thread may.
///
/// # Errors
/// If a node does not start.
pub(crate) async fn second_core(run: Run, io: String) -> Result<Found, String> {
    let [first, second] = ["cores-1", "cores-2"].map(|name| run.folder.join(name));
    let cpus = executor::allowed_cpus();
    let single = Cluster::start(run.cluster(&io, &first)).await?;
    let compare = async |double: &Subject, found: &mut Found| {
        let settings = run.settings.brief();
        let both = [Subject::of(&single, &io, settings), Subject { settings, ..double.clone() }];
        for subject in &both {
            prepare(subject).await?;
        }
        for way in RAW_PATHS {
            let cell = async |side: usize| {
                let cell = measure(&both[side], &path(side + 1, way), way, MANY).await?;
                Ok(Cell { note: note(side + 1, cpus), ..cell })
            };
            let pairs = Pairs::measure(cell).await?;
            found.cells.extend_from_slice(pairs.quantile(0.5, |cell| cell.per_operation.cpu_micros));
        }
        Ok(())
    };
    let found = on_a_node(&run, ClusterConfig { cores: 2, ..run.cluster(&io, &second) }, compare).await;
    single.stop().await;
    found
}

/// Measures a node of four cores over few and many connections. It may use all CPUs, if the calling thread may.
///
/// # Errors
/// If the node does not start.
pub(crate) async fn connections(run: Run, io: String) -> Result<Found, String> {
    let (folder, note) = (run.folder.join("connections"), note(SHARDS, executor::allowed_cpus()));
    let config = ClusterConfig { cores: SHARDS, ..run.cluster(&io, &folder) };
    on_a_node(&run, config, async |subject, found| over_connections(subject, &note, found).await).await
}

/// Loads the keys, and spreads them over the node's shards.
async fn prepare(subject: &Subject) -> Result<(), String> {
    subject.load_raw().await?;
    raw::split(&subject.client, subject.settings.keys, REGIONS).await?;
    settle(&subject.watched).await?;
    raw::read_all(&subject.client, subject.settings.keys).await
}

async fn over_connections(subject: &Subject, note: &str, found: &mut Found) -> Result<(), String> {
    prepare(subject).await?;
    let mut keep = |cell| found.cells.push(Cell { note: note.to_owned(), ..cell });
    // All gets first: puts leave the caches cold for whoever comes next.
    for operation in [RawOperation::Get, RawOperation::Put] {
        for connections in CONNECTIONS {
            let client = Rc::new(subject.client.with_connections(connections));
            let (subject, path) = (Subject { client, ..subject.clone() }, path_over(connections, operation));
            keep(measure(&subject, &path, (operation, Carriage::Batched), OVER_CONNECTIONS).await?);
        }
    }
    Ok(())
}

/// Waits until regions are spread over the shards.
async fn settle(node: &Watched) -> Result<(), String> {
    let mut last = None;
    for _ in 0..SETTLE_LOOKS {
        executor::sleep(SETTLE_TIME).await;
        let moves = Some(node.counters().await?.value("basalt_region_moves_total") as u64);
        if moves == last {
            break;
        }
        last = moves;
    }
    Ok(())
}

/// A closed loop.
async fn measure(
    subject: &Subject,
    path: &str,
    way: (RawOperation, Carriage),
    in_flight: usize,
) -> Result<Cell, String> {
    let (size, mut prng) = (raw::spread(way.1, in_flight), Prng::new(subject.settings.seed));
    let crew = RawWork::crew(&subject.client, way, size, subject.settings.keys, &mut prng);
    let name = Name { section: Section::Cores, server: &subject.name, path, in_flight };
    case::measure(name, &subject.watched, crew, Pace::Closed, &subject.settings).await
}

/// Who has to share a CPU with whom. The generator has the last one.
fn note(cores: usize, cpus: usize) -> String {
    if cores > cpus {
        format!("{cores} shards and the generator share {cpus} CPUs")
    } else if cores == cpus {
        "a core shares its CPU with the generator".to_owned()
    } else {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_says_who_shares_a_cpu() {
        assert_eq!(note(1, 2), "");
        assert_eq!(note(2, 2), "a core shares its CPU with the generator");
        assert_eq!(note(4, 2), "4 shards and the generator share 2 CPUs");
    }
}
