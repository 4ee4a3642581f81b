//! Restores a backup.
//!
//! `placement` matches the keyspaces. `record` decides whether the range may be written, and keeps the progress in PD.
//! `layout` prepares the regions. `ingest` loads one piece through `download`, and `checksum` compares it with the backup.
//! `changes` reads a log backup, through `sorter`, and `replay` writes the result in each `batch`.
//! `further` writes and compares the raw keys outside the default CF.
//! `clear` deletes keys, and `foreign` looks for the writes of others. `period` tells watches of the restore.
//!
//! Versioned data is ingested at a new timestamp of the target. With its original timestamps, it could be hidden by
//! newer deletes in a range that looks empty, or join old versions below the GC safe point, which each replica removes
//! at its own pace.

mod batch;
mod changes;
mod checksum;
mod clear;
mod download;
mod foreign;
mod further;
mod ingest;
mod layout;
mod period;
mod placement;
mod record;
mod replay;
mod sorter;
mod subscribers;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Instant, TokenBucket};
use futures_util::future::try_join4;
use futures_util::{StreamExt as _, stream};
use proto::kvrpcpb::ApiVersion;
use serde_json::json;

pub use changes::PointInTime;
use changes::{Changes, Continuation};
use checksum::Comparison;
use futures_util::future::LocalBoxFuture;
use period::Periods;
pub use period::find_restore;
pub use placement::KeyspaceMatch;
use placement::{PlacedPiece, Placement};
use record::Record;

use crate::cluster::Depth;
use crate::cluster::claim::Claim;
use crate::cluster::gc::{GcRequest, KeptHold};
use crate::cluster::guard::{guarded, interruption, keep, tidy};
use crate::manifest::{self, Manifest, Piece};
use crate::range::Gaps;
use crate::scope::Scope;
use crate::verify::verify_files;
use crate::{Archive, Cluster, Error, Mode, Progress, Result, Selection, Summary, Unit};
use base::KeyRange;

/// How long the pause of scheduling and GC outlives the command.
const PAUSE_TTL: Duration = Duration::from_secs(60);
const SAVE_INTERVAL: Duration = Duration::from_millis(250);
/// How soon a watch that has begun during the restore learns of it.
const PERIOD_INTERVAL: Duration = Duration::from_secs(1);
/// The pieces in flight for each store, unless the options set their number.
const PIECES_PER_STORE: usize = 4;

/// What becomes of the keys that the range already has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingKeys {
    /// The restore is refused.
    Refuse,
    /// The backup's keys overwrite equal ones, and the others stay.
    Merge,
    /// They are deleted.
    Replace,
}

/// What to restore, and how.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The part of the backup.
    pub selection: Selection,
    /// Which keyspace of the backup belongs in which of the target.
    pub keyspace_match: KeyspaceMatch,
    /// What becomes of the keys that the range already has.
    pub existing_keys: ExistingKeys,
    /// Restores although a log backup or a changefeed would miss the keys.
    pub allows_unlogged: bool,
    /// The download limit of each store; 0 for none.
    pub bytes_per_second: u64,
    /// The number of pieces in flight; `None` for a few per store.
    pub concurrency: Option<usize>,
}

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct RestoreSummary {
    /// The figures of the files that overlap the restored range.
    pub files: Summary,
    /// The number of key ranges with data.
    pub ranges: u64,
    /// Those that were compared with the backup.
    pub verified_ranges: u64,
    /// The moment to which a log has rolled the backup forward, or 0.
    pub restored_ts: u64,
    /// The keys that the log has set or deleted.
    pub replayed_keys: u64,
    /// The source's ranges that were left alone, because the log cannot restore them to that moment.
    pub skipped: Vec<KeyRange>,
}

/// One run of the command.
struct Run<'a> {
    cluster: &'a Cluster,
    archive: &'a Archive,
    options: &'a RestoreOptions,
    progress: &'a dyn Progress,
    manifest: &'a Manifest,
    /// See [`RestoreSummary::restored_ts`].
    restored_ts: u64,
    /// How long GC stays held back after a failure. The next run looks for later writes in the versions.
    gc_ttl: Option<Duration>,
    /// The target's keys that the restore may write.
    scope: Scope,
    /// The pieces with selected keys, in the order of the backup.
    pieces: Vec<PlacedPiece<'a>>,
    /// Names the range in PD.
    id: String,
    concurrency: usize,
    /// The stores that have received the rate limit.
    limited_stores: RefCell<BTreeSet<u64>>,
    /// When each store that does not respond was last tried.
    unreachable_stores: RefCell<BTreeMap<u64, Instant>>,
    /// The rate limit of the pair files, which no store downloads.
    pair_limiter: TokenBucket,
}

/// Restores the backup in `archive`, or continues an interrupted restore of it. SIGINT and SIGTERM interrupt it.
///
/// # Errors
/// See [`Error`]. After [`Error::NotEmpty`], [`Error::NoBase`] and [`Error::Damaged`], this run has ingested nothing.
pub fn restore<'a>(
    cluster: &'a Cluster,
    archive: &'a Archive,
    point: Option<&'a PointInTime>,
    options: &'a RestoreOptions,
    progress: &'a dyn Progress,
) -> LocalBoxFuture<'a, Result<RestoreSummary>> {
    Box::pin(plan_and_run(cluster, archive, point, options, progress))
}

async fn plan_and_run(
    cluster: &Cluster,
    archive: &Archive,
    point: Option<&PointInTime>,
    options: &RestoreOptions,
    progress: &dyn Progress,
) -> Result<RestoreSummary> {
    let mut manifest = Manifest::load(archive).await?;
    let source = manifest::scope_of(&manifest.meta)?;
    check_api(cluster, &source)?;
    let log = match point {
        Some(point) => Some(Box::pin(Continuation::open(point, &mut manifest, progress)).await?),
        None => None,
    };
    let (manifest, restored_ts) = (&manifest, log.as_ref().map_or(0, |log| log.to));
    let mut placement = Placement::new(cluster, manifest, &source, options).await?;
    let scope = Scope { mode: source.mode, api: cluster.api, range: placement.range.clone() };
    let all_pieces = manifest.pieces(&source)?;
    let pieces = all_pieces.iter().filter_map(|piece| placement.place(piece)).collect();
    let concurrency = options.concurrency.unwrap_or(PIECES_PER_STORE * cluster.data_stores().await?.len()).max(1);
    let (id, (limited_stores, unreachable_stores)) = (record::range_id(&scope), Default::default());
    let mut run = Run {
        cluster,
        archive,
        options,
        progress,
        manifest,
        restored_ts,
        gc_ttl: point.map(|point| point.gc_ttl),
        scope,
        pieces,
        id,
        concurrency,
        limited_stores,
        unreachable_stores,
        pair_limiter: TokenBucket::new(options.bytes_per_second, 0),
    };
    run.refuse_pairs_for_tikv().await?;
    run.refuse_subscribers().await?;
    run.refuse_keys_of_other_api(&source, &placement, &all_pieces).await?;
    run.refuse_unmatched(&placement.unmatched, &all_pieces).await?;
    let (mut changes, mut skipped) = (None, Vec::new());
    if let Some(log) = log {
        // Reading takes long, so a range that is not empty is refused first.
        let record = run.admit(&placement).await?;
        let found = Box::pin(log.read((manifest, &source), &mut placement, &record, progress)).await?;
        (changes, skipped) = (Some(found.0), found.1);
        run.pieces = all_pieces.iter().filter_map(|piece| placement.place(piece)).collect();
    } else if run.pieces.is_empty() && manifest.meta.start_version == 0 {
        progress.note("warning: the backup has no keys in the selected range");
    }
    let claim = Claim::acquire(cluster, "restore", &run.id).await?;
    let result = guarded(run.check_and_load(&placement, changes), claim.keep()).await;
    claim.release().await;
    let files =
        manifest.period.summary(&manifest.meta, run.pieces.iter().flat_map(|piece| piece.files.iter().copied()));
    let (verified_ranges, replayed_keys) = result?;
    Ok(RestoreSummary { files, ranges: run.pieces.len() as u64, verified_ranges, restored_ts, replayed_keys, skipped })
}

fn check_api(cluster: &Cluster, source: &Scope) -> Result<()> {
    // br records API V1 for the transactional data of any cluster. Its keys are checked later.
    let is_br_txn = (source.mode, source.api, cluster.api) == (Mode::Txn, ApiVersion::V1, ApiVersion::V2);
    if source.api != cluster.api && !is_br_txn {
        return Err(Error::Invalid(api_mismatch(cluster, source)));
    }
    Ok(())
}

fn api_mismatch(cluster: &Cluster, source: &Scope) -> String {
    let (source, target) = (source.api.as_str_name(), cluster.api.as_str_name());
    let remedy = "restore into a cluster with the source's storage.api-version and storage.enable-ttl";
    format!("the backup has API {source}, but the cluster has {target}; {remedy}")
}

impl Run<'_> {
    /// Fails if a backup of another API version has a selected key that the target's clients could not read.
    async fn refuse_keys_of_other_api(
        &self,
        source: &Scope,
        placement: &Placement,
        pieces: &[Piece<'_>],
    ) -> Result<()> {
        if source.api == self.scope.api {
            return Ok(());
        }
        let mut unreadable = Gaps::new(&placement.selected);
        for part in self.scope.readable_parts(&placement.selected) {
            unreadable.fill(&part);
        }
        let ranges: Vec<_> = unreadable.iter().map(|range| (range, api_mismatch(self.cluster, source))).collect();
        self.refuse_unmatched(&ranges, pieces).await
    }

    /// Fails with a range's message if the backup has a key in that range.
    async fn refuse_unmatched(&self, ranges: &[(KeyRange, String)], pieces: &[Piece<'_>]) -> Result<()> {
        for (range, why) in ranges {
            for piece in range.overlapping(pieces, |piece| &piece.range) {
                if self.has_keys_in(piece, range).await? {
                    return Err(Error::Invalid(why.clone()));
                }
            }
        }
        Ok(())
    }

    /// Returns the number of pieces that were compared with the backup, and that of the replayed keys.
    async fn check_and_load(&self, placement: &Placement, changes: Option<Changes>) -> Result<(u64, u64)> {
        let mut record = self.admit(placement).await?;
        if changes.as_ref().is_some_and(|changes| changes.first_key != record.next_key.clone().unwrap_or_default()) {
            return Err(Error::Invalid("the range has changed while the log was read; run the command again".into()));
        } else if !record.skip(&placement.skipped) {
            self.save(&record).await?;
            return Err(Error::Invalid(
                "the interrupted restore has skipped other keys; start over with --replace".into(),
            ));
        } else if record.loaded_pieces > 0 || record.next_key.is_some() {
            self.progress.note("resuming the interrupted restore");
        }
        if record.next_key.is_none() {
            let files = self.pieces.iter().flat_map(|piece| piece.files.iter().copied()).collect();
            verify_files(self.archive, files, self.progress).await?;
        }
        let periods = &self.begin_period(placement).await?;
        let write = Box::pin(self.write(placement, changes, record, periods));
        guarded(write, keep(PERIOD_INTERVAL, async || self.extend_period(periods).await)).await
    }

    async fn write(
        &self,
        placement: &Placement,
        changes: Option<Changes>,
        mut record: Record,
        periods: &Periods,
    ) -> Result<(u64, u64)> {
        if self.options.existing_keys == ExistingKeys::Replace && record.written_ts == 0 {
            // A range that is half deleted is no base, and no run without the flag may continue in it.
            self.save(&Record::of_clearing()).await?;
            if self.scope.mode == Mode::Txn {
                let ts = self.cluster.timestamp().await?;
                self.progress.note(&format!(
                    "note: until GC passes it, `basalt backup --backup-ts {ts}` can save the replaced keys"
                ));
            }
            guarded(self.clear(placement.targets(), None), interruption()).await?;
        }
        let ts = self.timestamp_after_backup().await?;
        let stamps = [ts, self.cluster.timestamp().await?, self.cluster.timestamp().await?];
        record.written_ts = stamps[2];
        let (record, service) = (RefCell::new(record), format!("basalt-restore-{}", self.id));
        let request =
            GcRequest { service, ts, ttl: self.gc_ttl.unwrap_or(PAUSE_TTL), remedy: "run the same command again" };
        let held = Scope { mode: if changes.is_some() { Mode::Txn } else { self.scope.mode }, ..self.scope.clone() };
        let hold = KeptHold::acquire(self.cluster, &held, request).await?;
        let saving = futures_util::lock::Mutex::new(());
        let save = async || {
            let _turn = saving.lock().await;
            let current = record.borrow().clone();
            self.save(&current).await
        };
        save().await?;
        let load = async {
            self.pause().await?;
            let verified = Box::pin(self.load(changes, stamps, &record, &save)).await?;
            self.extend_period(periods).await?;
            let has_keys = self.cluster.has_keys(&self.scope, Depth::AnyKey).await?;
            record.borrow_mut().was_left_empty = !has_keys;
            Ok((verified, record.borrow().replayed_keys))
        };
        let stay_paused = keep(PAUSE_TTL / 6, async || self.pause().await);
        let upkeep = try_join4(hold.keep(), stay_paused, keep(SAVE_INTERVAL, &save), interruption());
        let result = guarded(load, async { upkeep.await.map(|(never, ..)| never) }).await;
        record.borrow_mut().is_finished = result.is_ok();
        if result.is_ok() {
            save().await?;
        } else {
            tidy(save()).await;
        }
        self.unpause().await;
        if result.is_ok() || self.gc_ttl.is_none() {
            hold.release().await;
        }
        result
    }

    /// Writes the backup, the log's range deletes and its rows, each at its timestamp. Returns the number of pieces that
    /// were compared.
    async fn load(
        &self,
        changes: Option<Changes>,
        stamps: [u64; 3],
        record: &RefCell<Record>,
        save: &impl AsyncFn() -> Result<()>,
    ) -> Result<u64> {
        let ([backup_ts, delete_ts, row_ts], mut verified) = (stamps, 0);
        let Some(changes) = changes else {
            self.split_and_scatter(&[]).await?;
            return self.load_pieces(backup_ts, record, &[]).await;
        };
        if record.borrow().next_key.is_none() {
            self.split_and_scatter(&changes.split_keys).await?;
            verified = self.load_pieces(backup_ts, record, &changes.deleted).await?;
            record.borrow_mut().begin_replay(self.restored_ts);
            save().await?;
            if !changes.deleted.is_empty() {
                self.clear(changes.deleted.iter(), Some(delete_ts)).await?;
            }
            record.borrow_mut().next_key = Some(bytes::Bytes::new());
        }
        self.replay(changes, row_ts, record).await.map(|()| verified)
    }

    /// Returns a timestamp above the backup's. The data may refer to timestamps of the source, as TiDB's does.
    async fn timestamp_after_backup(&self) -> Result<u64> {
        let (now, backup_ts) = (self.cluster.timestamp().await?, self.manifest.meta.end_version.max(self.restored_ts));
        if now > backup_ts {
            return Ok(now);
        }
        let body = json!({ "tso": backup_ts.to_string(), "force-use-larger": true });
        self.cluster
            .retry("advance the TSO", async || self.cluster.http("POST", "admin/reset-ts", &body).await)
            .await?;
        self.progress.note(&format!("advanced the TSO from {now} past the backup's timestamp, {backup_ts}"));
        Ok(self.cluster.timestamp().await?)
    }

    /// Leaves out the pieces that lie within the `deleted` ranges.
    async fn load_pieces(&self, ts: u64, record: &RefCell<Record>, deleted: &[KeyRange]) -> Result<u64> {
        let bytes = |piece: &PlacedPiece| Summary::of(&self.manifest.meta, piece.files.iter().copied()).file_bytes;
        self.progress.start("restoring", self.pieces.iter().map(bytes).fold(0, u64::saturating_add), Unit::Bytes);
        let Record { loaded_pieces, is_exclusive, .. } = *record.borrow();
        let load = async |(number, piece): (u64, &PlacedPiece<'_>)| {
            let is_deleted = |keys: &KeyRange| keys.overlapping(deleted, |range| range).any(|range| range.covers(keys));
            let is_verified = !piece.parts.iter().all(|part| is_deleted(&part.target))
                && self.load_piece(piece, ts, number < loaded_pieces, is_exclusive).await?;
            self.progress.advance(bytes(piece));
            Ok::<_, Error>((number, is_verified))
        };
        let mut loads = stream::iter((0..).zip(&self.pieces)).map(load).buffer_unordered(self.concurrency);
        let (mut ahead, mut leading, mut verified) = (BTreeSet::new(), 0, 0);
        while let Some(loaded) = loads.next().await {
            let (number, is_verified) = loaded?;
            verified += u64::from(is_verified);
            ahead.insert(number);
            while ahead.remove(&leading) {
                leading += 1;
            }
            record.borrow_mut().loaded_pieces = leading.max(loaded_pieces);
        }
        Ok(verified)
    }

    /// Ingests a piece, unless an earlier run has and a comparison proves that it is still there. Returns whether it
    /// was compared.
    async fn load_piece(&self, piece: &PlacedPiece<'_>, ts: u64, was_loaded: bool, is_exclusive: bool) -> Result<bool> {
        let compare = async || if is_exclusive { self.compare(piece, ts).await } else { Ok(Comparison::Impossible) };
        if was_loaded {
            if matches!(compare().await?, Comparison::Equal) {
                return Ok(true);
            }
            base::rare::reached("a resumed restore ingests a piece again");
        }
        self.ingest(piece, ts).await?;
        match compare().await? {
            Comparison::Equal => Ok(true),
            Comparison::Impossible => Ok(false),
            Comparison::Different(error) => Err(error),
        }
    }
}
