//! Scenarios for the overlap of log writes, applies and replication rounds. The test plays the region's other peers.

use std::rc::Rc;
use std::time::Duration;

use executor::{Class, Task};
use mvcc::{Cf, Modify};
use raftstore::command::{CfName, Header, WriteOp, encode_write};
use raftstore::eraftpb::{Entry, Message, MessageType};
use shard::{RegionError, Shard};

use super::follower::{FIRST, LEADER, TERM, from_leader, raft_message, region, snapshot, wait_applied};
use super::harness::{Backend, RunningNode, context};

/// The delay of each disk operation: far above all other delays of the scenarios.
pub(crate) const DISK_DELAY: Duration = Duration::from_millis(200);

async fn start_follower<S: Backend>(node: &RunningNode<S>) -> Result<Rc<Shard>, String> {
    let shard = node.shard(0);
    shard::snapshot::install_snapshot(&shard, snapshot(FIRST, TERM)).await.map_err(|error| error.to_string())?;
    wait_applied(node, FIRST).await?;
    Ok(shard)
}

/// Waits until `counter` changes. The harness fails a scenario that hangs.
async fn wait_for_change(counter: &std::cell::Cell<u64>) {
    let before = counter.get();
    while counter.get() == before {
        executor::sleep(Duration::from_micros(200)).await;
    }
}

/// A follower applies a committed write during the log write of the next entry, and acknowledges that entry only later.
pub(crate) async fn apply_during_log_write<S: Backend>(node: RunningNode<S>) -> Result<(), String> {
    let shard = start_follower(&node).await?;
    let metrics = &shard.ctx.metrics;
    // With a recent read, the follower does not delay its applies.
    let read = shard::read::read_applied(&shard, &context(&region()), 0, mvcc::txn::TimeStamp::MAX).await;
    read.map_err(|error| error.to_string())?;
    let append = |index: u64| {
        let header = Header { epoch: region().region_epoch.unwrap_or_default(), ..Header::default() };
        let put: WriteOp = WriteOp::Put { cf: CfName::Default, key: "a".into(), value: "v".into() };
        let entries =
            vec![Entry { index: index + 1, term: TERM, data: encode_write(&header, &[put]), ..Entry::default() }];
        let msg_type = MessageType::MsgAppend as i32;
        let message = Message { msg_type, index, log_term: TERM, commit: index, entries, ..Message::default() };
        shard::push_raft(&shard, from_leader(message));
    };
    append(FIRST);
    wait_for_change(&metrics.raft_sent_total).await;
    let counts = || (metrics.log_commits_total.get(), metrics.raft_sent_total.get());
    let (commits, sent) = counts();
    append(FIRST + 1);
    wait_applied(&node, FIRST + 1).await?;
    assert_eq!(counts(), (commits, sent), "the log write is still in flight");
    wait_for_change(&metrics.raft_sent_total).await;
    assert_eq!(counts(), (commits + 1, sent + 1));
    Ok(())
}

fn start_put(shard: &Rc<Shard>) -> Task<Result<u64, RegionError>> {
    let (shard, put) = (shard.clone(), Modify::Put { cf: Cf::Default, key: "a".into(), value: "v".into() });
    executor::spawn_local(Class::Foreground, async move {
        shard.write(&context(&region()), vec![put], true, None).await.map(|done| done.index)
    })
}

/// A leader's writes wait for the round in flight and then share an entry. Without a quorum they wait only briefly.
pub(crate) async fn share_the_next_round<S: Backend>(node: RunningNode<S>) -> Result<(), String> {
    let shard = start_follower(&node).await?;
    let metrics = &shard.ctx.metrics;
    let receive = |term, kind: MessageType, index| {
        shard::push_raft(
            &shard,
            raft_message(LEADER, term, Message { msg_type: kind as i32, index, ..Message::default() }),
        );
    };
    receive(TERM, MessageType::MsgTimeoutNow, 0);
    wait_for_change(&metrics.log_commits_total).await;
    receive(TERM + 1, MessageType::MsgRequestVoteResponse, 0);
    receive(TERM + 1, MessageType::MsgAppendResponse, FIRST + 1);
    wait_applied(&node, FIRST + 1).await?;

    let mut puts = vec![start_put(&shard)];
    wait_for_change(&metrics.log_commits_total).await;
    for _ in 0..3 {
        puts.push(start_put(&shard));
        executor::sleep(Duration::from_micros(200)).await;
    }
    assert_eq!(metrics.proposals_total.get(), 1, "the first round is in flight");
    wait_for_change(&metrics.proposals_total).await;
    receive(TERM + 1, MessageType::MsgAppendResponse, FIRST + 3);
    for (put, index) in puts.into_iter().zip([FIRST + 2, FIRST + 3, FIRST + 3, FIRST + 3]) {
        assert_eq!(put.await, Ok(index));
    }
    Ok(())
}
