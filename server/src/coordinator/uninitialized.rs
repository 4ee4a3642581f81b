//! Responds to Raft messages on behalf of peers that are uninitialized or destroyed on this node.

use std::collections::BTreeSet;
use std::rc::Rc;

use base::{CoreId, RegionId, StoreId};
use executor::Class;
use proto::{metapb, raft_serverpb};
use shard::{AbsentVote, Control, answer_merged, reply};

use super::Coordinator;

impl Coordinator {
    /// A raft message for a region that is not on this node.
    pub(super) fn answer_for_absent(self: &Rc<Self>, letter: &raft_serverpb::RaftMessage) {
        let Ok(host) = self.host() else { return };
        let (region, to) = (RegionId(letter.region_id), letter.to_peer.map_or(0, |peer| peer.id));
        let tombstone = self.buried.borrow().get(&region).cloned();
        if let Some(merged) = tombstone.as_ref().and_then(|tombstone| tombstone.merged.as_ref())
            && let (None, Some(from), Some(shard)) = (&letter.merge_target, letter.from_peer, host.shards().first())
        {
            shard.outlet.send_raft(from.store_id.into(), answer_merged(letter, &merged.target));
            return;
        }
        let is_buried = tombstone.is_some_and(|last| last.peer.0 >= to);
        // A letter on its way between cores may find its region come or gone.
        if is_buried || self.directory.borrow().placement(region).is_some() {
            return;
        }
        let Some(shard) = host.shards().into_iter().next() else { return };
        let comes_by_split = || {
            let asking = metapb::Region {
                id: region.0,
                start_key: letter.start_key.clone(),
                end_key: letter.end_key.clone(),
                region_epoch: letter.region_epoch,
                ..Default::default()
            };
            self.directory.borrow().may_bear(region, &asking, &BTreeSet::new())
        };
        let (store, timeout) = (host.node.store, shard.election_timeout());
        let answer = self.absent.borrow_mut().answer(letter, store, timeout, comes_by_split);
        let Some((answer, vote)) = answer else { return };
        let to = StoreId(answer.to_peer.map_or(0, |peer| peer.store_id));
        let Some(vote) = vote else { return shard.outlet.send_raft(to, answer) };
        let coordinator = self.clone();
        executor::spawn_local(Class::Raft, async move {
            let is_noted = coordinator.is_noted(vote).await;
            // One that has come meanwhile votes itself, and one that has ended never does.
            let has_come = coordinator.directory.borrow().placement(region).is_some();
            let has_ended = coordinator.buried.borrow().get(&region).is_some_and(|last| last.peer >= vote.peer);
            if is_noted && !has_come && !has_ended {
                tracing::info!(%region, peer = %vote.peer, term = vote.term, "votes before it is here");
                shard.outlet.send_raft(to, answer);
            }
        });
    }

    /// Has all shards of the node note `vote`; whether they did.
    async fn is_noted(&self, vote: AbsentVote) -> bool {
        let Ok(host) = self.host() else { return false };
        let ask = |core: usize| {
            let (reply, answer) = reply();
            host.control(CoreId(core as u16), Control::NoteVote { vote, reply });
            answer
        };
        let asked: Vec<_> = (0..host.node.mail.len()).map(ask).collect();
        for noted in asked {
            if noted.wait().await != Some(true) {
                return false;
            }
        }
        true
    }
}
