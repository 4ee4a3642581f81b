//! Ingests the SSTs of an import so that no engine snapshot sees a write record without its value.
//!
//! In [`IngestMode::Immediate`], open snapshots see exactly the SSTs that overlap no other data. If an SST with values
//! is hidden from them, those with the write records must be hidden too.

use std::path::{Path, PathBuf};

use engine::{Engine, EngineError, EngineSnapshot, IngestMode, Tier};
use executor::Class;
use mvcc::Cf;

use crate::snapshot::install::ingest_ssts;

/// Ingests the SSTs of the default CF, and then those of the write CF.
pub(super) async fn ingest_values_first(engine: &Engine, ssts: Vec<(Cf, PathBuf)>) -> Result<(), EngineError> {
    let (values, records): (Vec<_>, Vec<_>) = ssts.iter().cloned().partition(|(cf, _)| *cf == Cf::Default);
    if values.is_empty() || records.is_empty() {
        return ingest_ssts(engine, ssts, IngestMode::Immediate).await;
    }
    let (reader, before) = (engine.clone(), engine.snapshot());
    ingest_ssts(engine, values.clone(), IngestMode::Immediate).await?;
    let sees_values = move || values.iter().all(|(_, path)| sees_first_key(&reader, &before, path));
    let mode = if executor::blocking(Class::Background, sees_values).await {
        IngestMode::Immediate
    } else {
        IngestMode::Isolated
    };
    ingest_ssts(engine, records, mode).await
}

/// Returns whether `snapshot` has the first key of an SST of the default CF; `false` after a read error. Blocks.
fn sees_first_key(engine: &Engine, snapshot: &EngineSnapshot, sst: &Path) -> bool {
    let mut is_seen = false;
    // `Err(None)` ends the scan.
    let _: Result<(), Option<EngineError>> = engine.scan_external_sst(sst, &mut |key, _| {
        is_seen = matches!(snapshot.get(Cf::Default, key, Tier::Disk), Ok(Some(_)));
        Err(None)
    });
    is_seen
}

#[cfg(test)]
mod tests {
    use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};

    use super::*;

    #[test]
    fn an_open_snapshot_sees_write_records_only_with_their_values() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            for (stored, is_seen) in [("zb", false), ("zd", true)] {
                let engine = SimEngine::open(&SimEngineDisk::new(), 1, SimEngineFaults::default());
                let engine = Engine::Sim(engine.expect("a free disk"));
                let build = |cf: Cf, name: &str, keys: &[&str]| {
                    let pairs = keys.iter().map(|key| (key.as_bytes(), key.as_bytes()));
                    engine.build_sst(cf, Path::new(name), pairs).expect("an SST");
                    (cf, PathBuf::from(name))
                };
                engine.ingest(Cf::Default, &[build(Cf::Default, "stored", &[stored]).1]).expect("ingested");
                let (cfs, snapshot) = ([Cf::Default, Cf::Write], engine.snapshot());
                let ssts = cfs.map(|cf| build(cf, cf.name(), &["za", "zc"])).to_vec();
                ingest_values_first(&engine, ssts).await.expect("ingested");
                assert_eq!(
                    cfs.map(|cf| snapshot.get(cf, b"za", Tier::Disk).expect("readable").is_some()),
                    [is_seen; 2]
                );
            }
        });
    }
}
