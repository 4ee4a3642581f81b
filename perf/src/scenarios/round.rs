//! A round: only those cells that aims hold against each other, on new servers and within a minute.
//!
//! In the rest of a run the two sides of a ratio are minutes apart, in which a shared host may become twice as fast or as slow. So
//! there are several rounds, each with a calibration of its own, and an aim is judged by their median.

use base::Prng;

use crate::case::{Section, Settings};
use crate::scenarios::{Found, Run, on_a_node, on_an_echo, replicas};
use crate::suite::{CARRIAGES, MANY, RAW_PATHS, Subject, TXN_MANY};
use crate::workload::txn::{self, Kind};

/// Batched puts are measured for so many times as long as the rest: flushes and compactions must be in it.
const LONGER: u32 = 3;

/// The bare echo, with one in flight and with many.
///
/// # Errors
/// If the server does not start, as for all parts.
pub(crate) async fn echo(run: Run, io: String) -> Result<Found, String> {
    let cells = on_an_echo(&run, &io, async |echo| {
        let mut cells = Vec::new();
        for in_flight in [MANY, 1] {
            for carriage in CARRIAGES.into_iter().rev() {
                cells.push(echo.cell(carriage, in_flight).await?);
            }
        }
        Ok(cells)
    });
    Ok(Found { cells: cells.await?, ..Found::default() })
}

/// Raw requests to a node of one core, which has the same data as bare RocksDB.
pub(crate) async fn raw(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("raw");
    run.cpus.pin_to_server();
    on_a_node(&run, run.cluster(&io, &folder), raw_cells).await
}

/// Transactions, each next to what it is held against.
pub(crate) async fn txn(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("txn");
    run.cpus.pin_to_server();
    on_a_node(&run, run.cluster(&io, &folder), txn_cells).await
}

/// Batched puts to three replicas.
pub(crate) async fn replicated(run: Run, io: String) -> Result<Found, String> {
    replicas::on_a_fleet(&run, &io, async |_, subject, found| {
        let ([.., batched_put], mut prng) = (RAW_PATHS, Prng::new(run.settings.seed));
        found.cells.push(longer(subject).raw_cell(Section::Replicas, batched_put, MANY, &mut prng).await?);
        Ok(())
    })
    .await
}

/// Reads come first: writes leave the caches cold.
async fn raw_cells(subject: &Subject, found: &mut Found) -> Result<(), String> {
    let ([get, batched_get, put, batched_put], prng) = (RAW_PATHS, &mut Prng::new(subject.settings.seed));
    subject.load_raw().await?;
    for (way, in_flight) in [(get, 1), (batched_get, MANY), (get, MANY)] {
        found.cells.push(subject.raw_cell(Section::Raw, way, in_flight, prng).await?);
    }
    found.overloads.push(subject.overload().await?);
    found.cells.push(subject.raw_cell(Section::Raw, put, 1, prng).await?);
    found.cells.push(longer(subject).raw_cell(Section::Raw, batched_put, MANY, prng).await?);
    Ok(())
}

async fn txn_cells(subject: &Subject, found: &mut Found) -> Result<(), String> {
    let ([get, _, put, _], prng) = (RAW_PATHS, &mut Prng::new(subject.settings.seed));
    subject.load_raw().await?;
    let snapshot = txn::prepare(&subject.client, subject.settings.keys, prng).await?;
    found.cells.push(subject.raw_cell(Section::Raw, get, TXN_MANY, prng).await?);
    for (kind, in_flight) in
        [(Kind::Get, TXN_MANY), (Kind::AsyncCommit, 1), (Kind::TwoPhase, 1), (Kind::OnePhase, TXN_MANY)]
    {
        found.cells.push(subject.txn_cell(kind, in_flight, snapshot, prng).await?);
    }
    found.cells.push(subject.raw_cell(Section::Raw, put, TXN_MANY, prng).await?);
    Ok(())
}

fn longer(subject: &Subject) -> Subject {
    let Settings { warm_up, window, .. } = subject.settings;
    Subject {
        settings: Settings { warm_up: warm_up * LONGER, window: window * LONGER, ..subject.settings },
        ..subject.clone()
    }
}
