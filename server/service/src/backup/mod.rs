//! The `backup.Backup` service, which copies key ranges into SSTs in external storage. See docs/internals/backup.md.
//!
//! `job` validates a request. `regions` divides its ranges among the regions of all cores, and takes their snapshots.
//! `range` copies one such part once `workers` admits it: `scanner` fills the SSTs of a `piece` on the blocking pool,
//! and `upload` streams them to the storage.
//!
//! The connection's core only coordinates. Dropping the handler, as a cancelled call does, stops all of its work.

mod error;
mod history;
mod job;
mod piece;
mod range;
mod regions;
mod scanner;
mod upload;
mod workers;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use proto::backup::{Backup, BackupRequest, BackupResponse, BackupService, Error};
use proto::rpc::{CallContext, Outbound, Status};

use crate::TikvService;
use crate::state::metrics::count;
use error::BackupError;
use job::Job;
pub use workers::BackupWorkers;

/// BR gives up once a store has sent it this many unknown errors in one round. After fewer, or after errors that name a
/// network failure, it starts another round, without limit. So this many follow the error that ends a request.
const ERRORS_TO_STOP_BR: usize = 11;

/// Adds the backup service of one core to `router`. All cores of a node share the `workers`.
pub fn add_service(router: net::Router, service: &Rc<TikvService>, workers: Arc<BackupWorkers>) -> net::Router {
    router.add(Rc::new(BackupService::new(Rc::new(Endpoint { service: service.clone(), workers }))))
}

/// One core's instance of the service.
struct Endpoint {
    service: Rc<TikvService>,
    workers: Arc<BackupWorkers>,
}

/// A request while it is served.
struct Call<'a> {
    service: &'a Rc<TikvService>,
    workers: &'a Arc<BackupWorkers>,
    job: Job,
    responses: &'a Outbound<BackupResponse>,
    /// When the client last got an empty range as a sign of progress, if it has asked for them.
    reported_at: Cell<Option<base::Instant>>,
}

impl Backup for Endpoint {
    async fn backup(
        &self,
        context: CallContext,
        request: BackupRequest,
        responses: Outbound<BackupResponse>,
    ) -> Result<(), Status> {
        count(&self.service.backup.requests);
        let error = match self.serve(&context, request, &responses).await {
            Ok(()) => return Ok(()),
            Err(BackupError::Disconnected(status)) => return Err(status),
            Err(error) => error,
        };
        let (is_final, mut errors) = (!error.is_retryable(), error.into_errors());
        if is_final && let Some(error) = errors.first() {
            count(&self.service.backup.failures);
            tracing::warn!(error = error.msg, "backup failed");
            let stop = Error { msg: "the backup has failed on this store; its log has the cause".into(), detail: None };
            errors.extend(std::iter::repeat_n(stop, ERRORS_TO_STOP_BR));
        }
        for error in errors {
            responses.send(&BackupResponse { error: Some(error), ..Default::default() }).await?;
        }
        Ok(())
    }
}

impl Endpoint {
    /// Copies this store's parts of the requested ranges. Stops at the first error that a retry would not cure.
    async fn serve(
        &self,
        context: &CallContext,
        request: BackupRequest,
        responses: &Outbound<BackupResponse>,
    ) -> Result<(), BackupError> {
        let job = Job::new(&self.service, context, request).await?;
        let reported_at =
            Cell::new(context.metadata.get(external_storage::BACKUP_PROGRESS_KEY).map(|_| executor::now()));
        let call = Call { service: &self.service, workers: &self.workers, job, responses, reported_at };
        let regions = regions::list(&self.service.host, &call.job).await?;
        let copies = stream::iter(regions::parts(&regions, &call.job.ranges)).map(|part| range::copy(&call, part));
        let mut copies = copies.buffer_unordered(self.workers.permits.permits());
        loop {
            let sent = external_storage::sent_bytes();
            match executor::timeout(range::REPORT_INTERVAL, copies.next()).await {
                Ok(Some(result)) => result?,
                Ok(None) => return Ok(()),
                // On a slow link, one part of a file can take longer than the client waits.
                Err(_) if external_storage::sent_bytes() > sent => range::report_progress(&call).await?,
                Err(_) => {}
            }
        }
    }
}
