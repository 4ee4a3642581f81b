//! Obtains the missing pieces from the stores.
//!
//! Each store is asked, again and again, for all ranges that are still missing, and answers for the regions that it
//! leads. The stores do not wait for each other, so a dead or hung one delays only its own regions, and only until they
//! have new leaders. A piece that overlaps an earlier one is dropped.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use base::Instant;
use client::{Backoff, Extent, Failure, LockPolicy, UNKNOWN_FAILURES_MAX};
use executor::Notify;
use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use proto::backup::error::Detail;
use proto::backup::{self as pb, BackupClient, BackupRange, BackupRequest, BackupResponse};
use proto::kvrpcpb::{self as kv, LockInfo};
use proto::rpc::CallContext;

use super::Run;
use super::checkpoint::{Checkpoint, first_absent};
use crate::manifest::Period;
use crate::scope::{DEFAULT_CF, Scope};
use crate::{Error, Mode, Result};

/// The most ranges in one request.
const GAPS_MAX: usize = 4096;
/// The most locks that are kept from one request. The next one reports the others again.
const LOCKS_MAX: usize = 16_384;
/// How often the list of stores and the progress are checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A request that has been open for this long counts as copying.
const COPYING_AFTER: Duration = Duration::from_secs(5);
/// A copying store gets extra time for this many bytes, at its rate limit or at [`SLOW_BYTES_PER_SECOND`].
/// TiKV needs that, because it reports nothing until a piece is complete.
const UNREPORTED_BYTES_MAX: u64 = 1 << 30;
const SLOW_BYTES_PER_SECOND: u64 = 2 << 20;

struct Collector<'a> {
    run: Run<'a>,
    scope: &'a Scope,
    checkpoint: &'a Checkpoint<'a>,
    /// The transactions that can only commit after the backup's timestamp.
    pushed: RefCell<BTreeSet<u64>>,
    /// When each store's open request was sent.
    open: RefCell<BTreeMap<u64, Instant>>,
    /// When each store's open request last showed progress within a piece.
    writing: RefCell<BTreeMap<u64, Instant>>,
    /// The last obstacle at each store.
    obstacles: RefCell<BTreeMap<u64, String>>,
    progressed: Cell<Instant>,
    completed: Notify,
}

/// What one request has brought.
#[derive(Default)]
struct Round {
    has_progressed: bool,
    locks: Vec<LockInfo>,
    failure: Option<Failure>,
}

/// Fills the gaps of `checkpoint`.
pub(super) async fn collect<'a>(run: Run<'a>, scope: &'a Scope, checkpoint: &'a Checkpoint<'a>) -> Result<()> {
    let (pushed, open, writing, obstacles) = Default::default();
    let (progressed, completed) = (Cell::new(executor::now()), Notify::new());
    let collector = Collector { run, scope, checkpoint, pushed, open, writing, obstacles, progressed, completed };
    let (mut known, mut stores) = (BTreeSet::new(), FuturesUnordered::new());
    let mut delay = Duration::ZERO;
    while !checkpoint.is_complete() {
        let watch = pin!(collector.watch(std::mem::replace(&mut delay, WATCH_INTERVAL)));
        let failure = pin!(async {
            let Some(error) = stores.next().await else { return std::future::pending().await };
            error
        });
        let listed = match select(pin!(collector.completed.notified()), select(failure, watch)).await {
            Either::Left(_) => Vec::new(),
            Either::Right((Either::Left((error, _)), _)) => return Err(error),
            Either::Right((Either::Right((listed, _)), _)) => listed?,
        };
        stores.extend(listed.into_iter().filter(|store| known.insert(*store)).map(|store| collector.drive(store)));
    }
    Ok(())
}

impl Collector<'_> {
    /// After `delay`, fails if the backup has stalled, and returns the current stores.
    async fn watch(&self, delay: Duration) -> Result<Vec<u64>> {
        executor::sleep(delay).await;
        let now = executor::now();
        let is_copying = self.open.borrow().values().any(|sent| now.since(*sent) >= COPYING_AFTER);
        let rate = Some(self.run.options.bytes_per_second).filter(|rate| (1..SLOW_BYTES_PER_SECOND).contains(rate));
        let extra = if is_copying { UNREPORTED_BYTES_MAX / rate.unwrap_or(SLOW_BYTES_PER_SECOND) } else { 0 };
        let waited = now.since(self.writing.borrow().values().copied().fold(self.progressed.get(), Ord::max));
        if waited > self.run.cluster.timeouts.retry.saturating_add(Duration::from_secs(extra)) {
            let gap = self.checkpoint.gaps(1).pop().unwrap_or_default();
            let describe = |(store, obstacle)| format!("; store {store}: {obstacle}");
            let obstacles: String = self.obstacles.borrow().iter().map(describe).collect();
            return Err(client::Error::Stalled {
                action: "back up",
                waited,
                cause: format!("no store delivers {gap}{obstacles}"),
            }
            .into());
        }
        Ok(self.run.cluster.data_stores().await?)
    }

    /// Asks one store for the gaps until it is dropped, or fails for good.
    async fn drive(&self, store: u64) -> Error {
        let (mut backoff, mut unknown_failures) = (Backoff::default(), 0);
        loop {
            self.open.borrow_mut().insert(store, executor::now());
            let round = Box::pin(self.round(store)).await;
            self.open.borrow_mut().remove(&store);
            self.writing.borrow_mut().remove(&store);
            let Round { has_progressed, failure, .. } = match round {
                Ok(round) => round,
                Err(error) => return error,
            };
            if has_progressed {
                (backoff, unknown_failures) = (Backoff::default(), 0);
            }
            unknown_failures += u32::from(matches!(failure, Some(Failure::Unknown(_))));
            match failure {
                Some(Failure::Unknown(cause)) if cause.starts_with(external_storage::BACKUP_NOT_INTACT) => {
                    if self.run.options.backup_ts.is_some() {
                        let cause = cause + "; make a full backup of a later moment, or of other keys";
                        return Error::Store { store, cause };
                    }
                    // The cluster lacks these keys too, and a backup that failed here would never end beside a queue.
                    let period = self.checkpoint.period.get();
                    if !self.checkpoint.period.replace(Period { lacks_deleted: true, ..period }).lacks_deleted {
                        self.run.progress.note(&format!(
                            "warning: the backup lacks keys of the ranges that are deleted while it runs; {cause}"
                        ));
                    }
                }
                Some(Failure::Permanent(cause)) => return Error::Store { store, cause },
                Some(Failure::Unknown(cause)) if unknown_failures >= UNKNOWN_FAILURES_MAX => {
                    return Error::Store { store, cause };
                }
                Some(Failure::Transient(cause) | Failure::Unknown(cause)) => {
                    self.run.cluster.forget_addresses();
                    self.obstacles.borrow_mut().insert(store, cause);
                }
                None => {}
            }
            backoff.wait().await;
        }
    }

    /// Sends one request, records its pieces, and resolves the locks that it has met.
    async fn round(&self, store: u64) -> Result<Round> {
        let mut round = Round::default();
        let Some(request) = self.request() else { return Ok(round) };
        let call = async {
            let client = BackupClient::new(self.run.cluster.channel(store).await?);
            let mut context = CallContext::default();
            context.metadata.push(external_storage::BACKUP_PROGRESS_KEY, "1");
            context.metadata.push(mvcc::backup::RAW_ONLY_KEY, "1");
            if self.run.options.backup_ts.is_some() || !self.checkpoint.period.get().lacks_deleted {
                // TiDB destroys only the tables that were dropped before its safe point, and so before this timestamp.
                let has_tidb = self.run.cluster.pd.has_tidb().await.unwrap_or(false);
                context.metadata.push(external_storage::BACKUP_INTACT_KEY, if has_tidb { "false" } else { "true" });
            }
            Ok(client.backup(context, &request).await?)
        };
        let mut responses = match call.await {
            Ok(responses) => responses,
            Err(failure) => return Ok(Round { failure: Some(failure), ..round }),
        };
        // The first error without a known cause explains the rest of the stream.
        while !matches!(round.failure, Some(Failure::Unknown(_) | Failure::Permanent(_))) {
            match responses.next().await {
                Ok(Some(BackupResponse { error: Some(error), .. })) => round.add_error(error),
                Ok(Some(response)) if is_sign_of_progress(&response) => {
                    self.writing.borrow_mut().insert(store, executor::now());
                }
                Ok(Some(response)) => round.has_progressed |= self.accept(response).await?,
                Ok(None) => break,
                Err(status) => {
                    round.failure = Some(status.into());
                    break;
                }
            }
        }
        drop(responses);
        let resolution = self
            .run
            .cluster
            .resolve_locks(&round.locks, LockPolicy::Push(request.end_version), Extent::Regions)
            .await?;
        let pushed = resolution.pushed.into_iter().filter(|start_ts| self.pushed.borrow_mut().insert(*start_ts));
        if pushed.count() > 0 || resolution.has_removed {
            self.progressed.set(executor::now());
            round.has_progressed = true;
        }
        Ok(round)
    }

    /// Returns the request for the current gaps, if there are any.
    fn request(&self) -> Option<BackupRequest> {
        let Run { cluster, archive, options, .. } = self.run;
        let (gaps, (start_version, end_version)) = (self.checkpoint.gaps(GAPS_MAX), self.checkpoint.versions());
        let (start_key, end_key) = (gaps.first()?.start.clone(), gaps.last()?.end.clone());
        let resolved_locks = self.pushed.borrow().iter().copied().collect();
        Some(BackupRequest {
            cluster_id: cluster.pd.cluster_id(),
            start_key,
            end_key,
            sub_ranges: gaps.into_iter().map(|gap| kv::KeyRange { start_key: gap.start, end_key: gap.end }).collect(),
            start_version,
            end_version,
            is_raw_kv: self.scope.mode == Mode::Raw,
            cf: DEFAULT_CF.into(),
            dst_api_version: self.scope.api as i32,
            rate_limit: options.bytes_per_second,
            compression_type: options.compression as i32,
            storage_backend: Some(archive.backend.clone()),
            cipher_info: Some(archive.cipher_info.clone()),
            context: Some(kv::Context { resolved_locks, ..Default::default() }),
            ..Default::default()
        })
    }

    /// Records a piece, and returns whether it was new.
    async fn accept(&self, BackupResponse { start_key, end_key, files, .. }: BackupResponse) -> Result<bool> {
        let piece = BackupRange { start_key, end_key, files };
        if let Some(name) = first_absent(self.run.archive, &piece.files).await? {
            return Err(Error::NotShared(format!("{}/{name}", self.run.archive)));
        }
        if !self.checkpoint.add(piece) {
            return Ok(false);
        }
        self.run.progress.advance(1);
        self.progressed.set(executor::now());
        if self.checkpoint.is_complete() {
            self.completed.notify();
        }
        Ok(true)
    }
}

/// Returns whether the response has an empty range, which no piece has. An empty end key is unbounded.
fn is_sign_of_progress(response: &BackupResponse) -> bool {
    response.start_key == response.end_key && !response.end_key.is_empty()
}

impl Round {
    fn add_error(&mut self, error: pb::Error) {
        self.failure = Some(match error.detail {
            Some(Detail::KvError(kv::KeyError { locked: Some(lock), .. })) => {
                let cause = format!("transaction {} has locked \"{}\"", lock.lock_version, lock.key.escape_ascii());
                self.locks.extend((self.locks.len() < LOCKS_MAX).then_some(lock));
                Failure::Transient(cause)
            }
            Some(Detail::RegionError(error)) => error.into(),
            // Another cluster's node has taken the address of a dead store.
            Some(Detail::ClusterIdError(_)) => Failure::Transient(error.msg),
            Some(Detail::KvError(_)) | None => Failure::Unknown(error.msg),
        });
    }
}
