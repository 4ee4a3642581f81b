//! The checkpoints of the log backup's last flush, which all cores serve.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use executor::Class;
use pd_client::LogTask;
use proto::logbackup::{FlushEvent, SubscribeFlushEventResponse};
use service::log_backup::Progress;

const EVENTS_PER_MESSAGE: usize = 1024;

#[derive(Default)]
pub(crate) struct LogCheckpoints(Mutex<Arc<Publication>>);

#[derive(Default)]
pub(crate) struct Publication {
    /// The task's revision.
    pub(crate) revision: i64,
    /// Encoded responses with the ranges that are above the global checkpoint.
    pub(crate) messages: Vec<Bytes>,
    /// The version and the checkpoint of each region.
    pub(crate) regions: BTreeMap<u64, (u64, u64)>,
}

impl LogCheckpoints {
    pub(crate) fn last(&self) -> Arc<Publication> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) async fn publish(&self, task: &LogTask, Progress { checkpoints, regions }: Progress) {
        let global = task.checkpoint;
        let encode = move || {
            let ahead = checkpoints.iter().filter(|(.., checkpoint)| *checkpoint > global);
            let events: Vec<_> =
                ahead.map(|(start_key, end_key, checkpoint)| FlushEvent { start_key, end_key, checkpoint }).collect();
            events
                .chunks(EVENTS_PER_MESSAGE)
                .map(|events| proto::rpc::encode(&SubscribeFlushEventResponse { events: events.into() }))
                .collect()
        };
        let messages = executor::blocking(Class::Background, encode).await;
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
            Arc::new(Publication { revision: task.revision, messages, regions });
    }
}
