//! Conditions that only a node knows. It keeps them in PD's etcd for `basalt ctl health` and the console.

use std::time::Duration;

use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::etcd::change;
use crate::{LogTask, MirrorRecord, MirrorRole, PdClient, PdClientError};

/// The lag from which a mirror counts as a problem.
const MIRROR_LAG_MAX: Duration = Duration::from_secs(60);
const PREFIX: &str = "/basalt/notices/";

/// Something that an administrator should know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// A stable name for scripts.
    pub kind: String,
    /// Whether it makes the cluster unhealthy.
    pub is_problem: bool,
    /// The text.
    pub message: String,
}

/// The notices of one store.
#[derive(Serialize, Deserialize)]
struct Posting {
    /// 0 for notices that count until PD deletes them.
    time_ms: u64,
    notices: Vec<Notice>,
}

impl Notice {
    /// The prefixes of the keys that [`collect`](Self::collect) needs.
    pub const PREFIXES: [&str; 3] = [PREFIX, LogTask::PREFIX, MirrorRecord::PREFIX];
    /// How long a store's notices count unless it posts them again.
    pub const LIFETIME: Duration = Duration::from_secs(120);

    /// Creates a notice that leaves the cluster healthy.
    pub fn warning(kind: &str, message: String) -> Notice {
        Notice { kind: kind.into(), is_problem: false, message }
    }

    /// Creates a notice that makes the cluster unhealthy.
    pub fn problem(kind: &str, message: String) -> Notice {
        Notice { is_problem: true, ..Notice::warning(kind, message) }
    }

    /// Returns the current notices of the stores, of the log backup and of the mirror.
    pub fn collect(pairs: &[KeyValue], now_ms: u64) -> Vec<Notice> {
        let stored = pairs.iter().filter(|pair| pair.key.starts_with(PREFIX.as_bytes()));
        let postings = stored.flat_map(|pair| serde_json::from_slice::<Posting>(&pair.value));
        let is_recent = |time_ms| Duration::from_millis(now_ms.abs_diff(time_ms)) < Notice::LIFETIME;
        let current = postings.filter(|posting| posting.time_ms == 0 || is_recent(posting.time_ms));
        let of_task = LogTask::decode(pairs).map(|task| task.notices(now_ms));
        let record = pairs.iter().find(|pair| pair.key == MirrorRecord::KEY);
        let of_mirror =
            record.and_then(|pair| MirrorRecord::decode(&pair.value).ok()).map(|record| record.notices(now_ms));
        of_task.into_iter().chain(of_mirror).chain(current.map(|posting| posting.notices)).flatten().collect()
    }
}

impl MirrorRecord {
    /// Returns what an administrator should know.
    pub fn notices(&self, now_ms: u64) -> Vec<Notice> {
        let (role, peer, lag) = (self.role, &self.peer.endpoints, self.lag(now_ms).unwrap_or_default());
        let (mut notices, seconds) = (Vec::new(), lag.as_secs());
        if role == MirrorRole::Trial {
            let text = format!("a trial has run for {seconds} s; its writes are lost at `basalt mirror rewind`");
            return vec![Notice::warning("mirror-trial", text)];
        } else if self.is_peer_in_trial {
            notices.push(Notice::warning(
                "mirror-trial",
                format!("{peer} is in a trial, and gets no changes until it ends"),
            ));
        } else if role == MirrorRole::Fenced && self.fence_ms == 0 {
            let text = format!("the cluster accepts no writes, because {peer} has replaced it as the primary");
            notices.push(Notice::warning("mirror-fenced", text));
        } else if role == MirrorRole::Fenced {
            let text = format!("the cluster accepts no writes while its mirror switches to {peer}");
            notices.push(Notice::warning("mirror-fenced", text));
        } else if role != MirrorRole::Independent && self.frontier == 0 {
            let text = format!("this {role}'s mirror with {peer} has no complete copy yet");
            notices.push(Notice::warning("mirror-copying", text));
        }
        if self.foreign.is_some() && role != MirrorRole::Independent {
            let text = format!("another client has written to the standby {peer}; see `basalt mirror status`");
            notices.push(Notice::problem("mirror-foreign-commits", text));
        }
        if let Some(doubt) = self.doubts.first().filter(|_| role != MirrorRole::Independent) {
            let text = format!("the standby may lack changes of {}; see `basalt mirror status`", doubt.cause);
            notices.push(Notice::warning("mirror-incomplete", text));
        }
        if lag >= MIRROR_LAG_MAX {
            let cause = if self.obstacle.is_empty() { "see `basalt mirror status`" } else { &self.obstacle };
            let text = format!("this {role}'s mirror with {peer} is {seconds} s behind: {cause}");
            notices.push(Notice::problem("mirror-lags", text));
        }
        notices
    }
}

impl PdClient {
    /// Replaces the notices of a store. The call is not retried.
    pub async fn post_notices(&self, store: u64, notices: &[Notice]) -> Result<(), PdClientError> {
        let posting = Posting { time_ms: executor::unix_time().millis(), notices: notices.into() };
        let value =
            (!notices.is_empty()).then(|| serde_json::to_vec(&posting).expect("plain data is valid JSON").into());
        self.etcd_txn(Vec::new(), vec![change(&format!("{PREFIX}{store}").into(), value)]).await.map(drop)
    }
}
