//! The administrator's decision about an upgrade. It is a key in etcd, so that it works with every PD.

use proto::Level;
use proto::rpc::Status;
use serde::{Deserialize, Serialize};

use crate::{PdClient, PdClientError};

const KEY: &str = "/basalt/upgrade";
const FORMAT: u32 = 1;

/// The last `basalt ctl upgrade hold` or `finalize`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeDecision {
    /// The level to which the nodes rise, once all stores support it.
    pub level: Level,
    /// Whether the administrator means to stay at that level.
    pub is_held: bool,
}

impl Default for UpgradeDecision {
    fn default() -> UpgradeDecision {
        UpgradeDecision { level: Level::FLOOR, is_held: false }
    }
}

/// The value of the key. See docs/reference/formats.md.
#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    state: UpgradeDecision,
}

fn parse(value: &[u8]) -> Result<UpgradeDecision, Status> {
    match serde_json::from_slice(value) {
        Ok(Stored { format: FORMAT, state }) => Ok(state),
        _ => Err(Status::internal(format!("{KEY} has an unknown format; use the newest release, or delete the key"))),
    }
}

impl PdClient {
    /// Returns the decision, if there has been one. The call is not retried.
    pub async fn upgrade_decision(&self) -> Result<Option<UpgradeDecision>, PdClientError> {
        Ok(self.etcd_poll(KEY, false).await?.map(|pair| parse(&pair.value)).transpose()?)
    }

    /// Records a decision. A higher level of an earlier one stays, because a node may be rising to it. The call is not
    /// retried.
    pub async fn decide_upgrade(&self, mut decision: UpgradeDecision) -> Result<(), PdClientError> {
        let current = self.etcd_get(&KEY.into()).await?;
        if let Some(pair) = &current {
            decision.level = decision.level.max(parse(&pair.value)?.level);
        }
        let value = serde_json::to_vec(&Stored { format: FORMAT, state: decision }).expect("plain data is valid JSON");
        match self.etcd_swap(&KEY.into(), current.map_or(0, |pair| pair.mod_revision), Some(value.into())).await? {
            true => Ok(()),
            false => Err(Status::unavailable("another command has just changed the upgrade; try again").into()),
        }
    }
}
