//! The cluster's part in a mirror, for the summaries of `basalt ctl health` and the console.

use std::fmt;

use pd_client::{MirrorRecord, MirrorRole};
use serde::Serialize;

/// The role and the lag. The findings about them are the record's notices.
#[derive(Debug, Serialize)]
pub struct MirrorFacts {
    role: MirrorRole,
    /// The addresses of the other cluster's PD.
    peer: String,
    /// The age of the standby's data; `None` until it has a complete copy, and on the primary during a trial.
    lag_seconds: Option<f64>,
    is_peer_in_trial: bool,
}

impl MirrorFacts {
    /// Returns `None` if the mirror was stopped.
    pub fn of(record: &MirrorRecord, now_ms: u64) -> Option<MirrorFacts> {
        let lag_seconds = record.lag(now_ms).filter(|_| record.frontier > 0).map(|lag| lag.as_secs_f64());
        let (role, peer, is_peer_in_trial) = (record.role, record.peer.endpoints.clone(), record.is_peer_in_trial);
        (role != MirrorRole::Independent).then_some(MirrorFacts { role, peer, lag_seconds, is_peer_in_trial })
    }
}

impl fmt::Display for MirrorFacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, paired with {}, ", self.role, self.peer)?;
        match self.lag_seconds {
            Some(seconds) => write!(f, "lag {seconds:.1} s"),
            None if self.is_peer_in_trial => f.write_str("which is in a trial"),
            None => f.write_str("no complete copy yet"),
        }
    }
}
