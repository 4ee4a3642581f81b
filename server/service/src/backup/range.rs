//! Copies one region's part of a requested range, and sends a response for each piece.

use std::time::Duration;

use proto::backup::BackupResponse;
use proto::kvrpcpb::KeyRange;

use super::Call;
use super::error::BackupError;
use super::regions::{self, Part};
use super::scanner::{PieceEnd, Scanner};
use super::upload::PieceUpload;
use crate::request::start_repair_on;
use crate::state::backup_metrics::Tracked;
use crate::state::metrics::count;

/// The shortest time between two signs of progress.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Copies `part`, or reports the locks or the region error that prevent it.
///
/// # Errors
/// Those that end the request.
pub(super) async fn copy(call: &Call<'_>, part: Part) -> Result<(), BackupError> {
    let metrics = &call.service.backup;
    let waiting = Tracked::new(&metrics.waiting_ranges);
    let _permit = call.workers.permits.acquire().await;
    drop(waiting);
    let _running = Tracked::new(&metrics.running_ranges);
    let error = match copy_pieces(call, &part).await {
        Err(error) if error.is_retryable() => error,
        Err(error @ BackupError::Corrupt(_)) => {
            start_repair_on(&call.service.host, part.region).await.ok_or(error)?.into()
        }
        result => return result,
    };
    count(&metrics.range_errors);
    tracing::debug!(region = %part.region, %error, "a range cannot be backed up yet");
    for error in error.into_errors() {
        let KeyRange { start_key, end_key } = part.range.clone();
        send(call, BackupResponse { error: Some(error), start_key, end_key, ..Default::default() }).await?;
    }
    Ok(())
}

async fn copy_pieces(call: &Call<'_>, part: &Part) -> Result<(), BackupError> {
    let Some((plan, read, mut range)) = regions::snapshot(call.service, &call.job, part).await? else { return Ok(()) };
    let selection = Box::pin(super::history::check(call, (&plan, &read), &range)).await?;
    let mut scanner = Scanner::open((&call.job, selection), plan, &read, &range, call.workers.piece_bytes()).await?;
    let mut upload = PieceUpload::new(call, &read.region, range.clone());
    let limit = call.service.background_limit(&call.job.context);
    let mut batch;
    (scanner, batch) = scanner.next(limit.clone()).await?;
    loop {
        if let Some(PieceEnd::Range) = batch.end {
            // Release the engine's files before the last upload.
            drop((scanner, read));
            upload.write(batch.chunks).await?;
            return send(call, upload.into_response(None)).await;
        }
        // The next job runs while the output of the last one is uploaded.
        let (next, ()) = futures_util::try_join!(scanner.next(limit.clone()), upload.write(batch.chunks))?;
        if let Some(PieceEnd::Before(cut)) = batch.end {
            send(call, upload.into_response(Some(cut.clone()))).await?;
            range.start_key = cut;
            upload = PieceUpload::new(call, &read.region, range.clone());
        } else {
            report_progress(call).await?;
        }
        (scanner, batch) = next;
    }
}

/// Sends an empty range as a sign of progress, if the client has asked for those and has had none for a while.
pub(super) async fn report_progress(call: &Call<'_>) -> Result<(), BackupError> {
    if call.reported_at.get().is_none_or(|at| executor::now().since(at) < REPORT_INTERVAL) {
        return Ok(());
    }
    call.reported_at.set(Some(executor::now()));
    send(call, BackupResponse { start_key: "\0".into(), end_key: "\0".into(), ..Default::default() }).await
}

async fn send(call: &Call<'_>, response: BackupResponse) -> Result<(), BackupError> {
    call.responses.send(&response).await.map_err(BackupError::Disconnected)
}
