//! Bootstrap of a new group. All initial members start together, so a member that later starts with an empty data
//! directory is known to have lost its data. [`Stage`] explains why this is safe.
//!
//! A quorum is not enough. Two of three members that cannot reach the third cannot tell whether it is late, or has
//! committed entries with one of them whose disk was replaced since.

use super::Member;
use super::conf_change::stage_from_wire;
use super::group::MemberInfo;
use crate::error::GroupError;
use base::Instant;
use futures_util::future::join_all;
use pd_core::raft::Stage;
use std::future::pending;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval between warnings about missing members.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

impl Member {
    /// Returns when this member is active: at once, unless the group is new. Never returns if the member has lost its
    /// data; the Raft loop then exits.
    pub(crate) async fn bootstrap(&self) {
        let mut warn_at = executor::now() + POLL_INTERVAL * 20;
        loop {
            let own = self.node.borrow().stage();
            if matches!(own, Stage::Active | Stage::Removed) {
                return;
            }
            let others: Vec<MemberInfo> = self.group().others().cloned().collect();
            let stages = join_all(others.iter().map(|other| self.stage_of(other.id))).await;
            let all = |predicate: fn(Stage) -> bool| stages.iter().all(|stage| stage.is_some_and(predicate));
            let any_active = stages.contains(&Some(Stage::Active));
            match own {
                Stage::Probing if any_active => {
                    self.fail(GroupError::LostData);
                    return pending().await;
                }
                Stage::Probing if all(|_| true) => self.node.borrow_mut().make_ready(),
                Stage::Ready if any_active || all(|stage| stage == Stage::Ready) => self.node.borrow_mut().activate(),
                _ => self.warn_about_missing_members(&mut warn_at, &others, &stages),
            }
            self.wake.notify();
            executor::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns another member's stage, or `None` if it is unreachable or a different member responds at its URL.
    async fn stage_of(&self, other: u64) -> Option<Stage> {
        let response = self.query_member(self.raft_client.channel(other)?).await.ok()?;
        (response.group == self.group().id && response.id == other).then(|| stage_from_wire(response.stage))
    }

    fn warn_about_missing_members(&self, at: &mut Instant, others: &[MemberInfo], stages: &[Option<Stage>]) {
        if executor::now() < *at {
            return;
        }
        *at = executor::now() + WARN_INTERVAL;
        let missing = others.iter().zip(stages).filter(|(_, stage)| stage.is_none());
        let missing: Vec<String> = missing.map(|(other, _)| format!("{} at {}", other.name, other.url)).collect();
        tracing::warn!(missing = missing.join(", "), "waiting for all initial members to bootstrap the PD group");
    }
}
