//! A follower applies a split so late that the new region has left its first range, and has sent a snapshot.

use std::time::Duration;

use base::{PeerId, RegionId};
use proto::metapb::{Region, RegionEpoch};
use proto::raft_cmdpb::{AdminCmdType, AdminRequest, BatchSplitRequest, SplitRequest};
use raftstore::command::{CfName, Header, WriteOp, encode_admin, encode_write};
use raftstore::eraftpb::{Entry, Message, MessageType};
use shard::snapshot::install_snapshot;
use shard::{InjectedBug, RegionError};

use super::follower::{FIRST, LEADER, TERM, from_leader, region, snapshot, wait_applied};
use super::harness::{Harness, RunningNode, SimBackend};

const CHILD: RegionId = RegionId(8);
const CHILD_PEER: u64 = 81;

type Node = RunningNode<SimBackend>;

/// Has the parent on shard 0 write the key "a", and split off the keys below "f".
async fn split(node: &Node) -> Result<(), String> {
    let (shard, parent) = (node.shard(0), region());
    install_snapshot(&shard, snapshot(FIRST, TERM)).await.expect("create the parent");
    let epoch = parent.region_epoch.expect("an epoch");
    let header = Header { region_id: parent.id, peer_id: LEADER, epoch, ..Header::default() };
    let new_peer_ids = vec![CHILD_PEER, 82, 83];
    let part = SplitRequest { split_key: "f".into(), new_region_id: CHILD.0, new_peer_ids, ..Default::default() };
    let splits = Some(BatchSplitRequest { requests: vec![part], right_derive: true, ..Default::default() });
    let split = AdminRequest { cmd_type: AdminCmdType::BatchSplit as i32, splits, ..Default::default() };
    let put = WriteOp::Put { cf: CfName::Default, key: "a", value: "1" };
    let commands = (FIRST + 1..).zip([encode_write(&header, &[put]), encode_admin(&header, split)]);
    let append = Message {
        msg_type: MessageType::MsgAppend as i32,
        index: FIRST,
        log_term: TERM,
        commit: FIRST + 2,
        entries: commands.map(|(index, data)| Entry { index, term: TERM, data, ..Entry::default() }).collect(),
        ..Message::default()
    };
    shard::push_raft(&shard, from_leader(append));
    executor::sleep(Duration::from_secs(1)).await;
    wait_applied(node, FIRST + 2).await
}

/// Installs a snapshot of the child, which by now has the keys from "x".
async fn install_child(node: &Node, shard: u32, peer: u64) -> Result<(), RegionError> {
    let region_epoch = Some(RegionEpoch { conf_ver: 3, version: 9 });
    let mut child = Region { id: CHILD.0, start_key: "x".into(), end_key: "".into(), region_epoch, ..region() };
    child.peers[0].id = peer;
    let mut record = snapshot(32, TERM);
    let state = record.peer.as_mut().expect("a peer");
    (state.region, state.peer_id) = (Some(child), peer);
    install_snapshot(&node.shard(shard), record).await
}

/// Checks the shard and the start key of the child, and that no data is outside a region.
fn check_child(node: &Node, expected: Option<(u32, &str)>) -> Result<(), String> {
    let found = node.regions()?.remove(&CHILD.0).map(|child| (child.shard, child.meta.start_key.to_vec()));
    if found == expected.map(|(shard, start)| (shard, start.into())) { Ok(()) } else { Err(format!("found {found:?}")) }
}

fn split_after_snapshot(shard: u32, destroys: bool, restarts: bool, bug: Option<InjectedBug>) -> Result<(), String> {
    let (mut harness, expected) = (Harness::new(1, SimBackend::default(), bug), (!destroys).then_some((shard, "x")));
    let finish = async move |node: Node| split(&node).await.and_then(|()| check_child(&node, expected));
    harness.run_scenario(async move |node| {
        install_child(&node, shard, CHILD_PEER).await.expect("create the child");
        if destroys {
            shard::lifecycle::destroy_peer(&node.shard(shard), CHILD, PeerId(CHILD_PEER)).await.expect("destroy it");
        }
        if restarts { Ok(()) } else { finish(node).await }
    })?;
    if restarts {
        harness.run_scenario(finish)?;
    }
    // Recovery replays the split.
    harness.run_scenario(async move |node| check_child(&node, expected))
}

#[test]
fn a_split_does_not_create_a_peer_that_a_snapshot_has_created() {
    for case in 0..8 {
        let run = |bug| split_after_snapshot(case & 1, case & 2 != 0, case & 4 != 0, bug);
        assert_eq!(run(None), Ok(()), "case {case}");
        let with_bug = std::panic::catch_unwind(|| run(Some(InjectedBug::PeerCreatedTwice)));
        assert!(!matches!(with_bug, Ok(Ok(()))), "case {case} does not detect the bug");
    }
}

/// Core 0 chooses the shard of a snapshot before its data arrives.
#[test]
fn a_snapshot_does_not_create_a_second_peer_on_another_shard() {
    let result = Harness::new(1, SimBackend::default(), None).run_scenario(async |node| {
        split(&node).await?;
        let later = CHILD_PEER + 10;
        for peer in [CHILD_PEER, later] {
            assert_eq!(install_child(&node, 1, peer).await, Err(RegionError::StaleCommand));
        }
        check_child(&node, Some((0, "")))?;
        shard::lifecycle::destroy_peer(&node.shard(0), CHILD, PeerId(CHILD_PEER)).await.expect("destroy the child");
        assert_eq!(install_child(&node, 1, CHILD_PEER).await, Err(RegionError::StaleCommand));
        assert_eq!(install_child(&node, 1, later).await, Ok(()));
        check_child(&node, Some((1, "x")))
    });
    assert_eq!(result, Ok(()));
}
