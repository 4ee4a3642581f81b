//! The commands and the invariants of the [`Hibernator`](crate::peer::hibernation::Hibernator).
//!
//! | Command | Effect |
//! |---|---|
//! | `tick [N] [reads] [other]` | Up to N ticks, with this work. They stop once the peer sends or sleeps. |
//! | `request [final] [behind]` | Peer 2 asks to hibernate, or says that it does. It may name an earlier index. |
//! | `agree PEER [behind]` | A follower responds to a request. |
//! | `store ID lost\|back\|restarted` | Beacons show this. |
//! | `pre-vote PEER` | That peer campaigns for the next term. |
//! | `wake` | A request wakes the peer. |

use std::sync::Arc;

use base::StoreId;
use prost::Message as _;
use proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use script_runner::Args;

use super::{Subject, TERM, peer};
use crate::peer::hibernation::{Wakefulness, Work};

/// The agreement as other releases encode it.
#[derive(prost::Message)]
struct Agreement {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(bool, tag = "4")]
    is_final: bool,
}

pub(super) async fn run(subject: &mut Subject, args: &Args<'_>, out: &mut Vec<String>) {
    let Subject { ctx, peer: own, sent } = subject;
    let (has, before) = (|word| args.positional.contains(&word), own.hibernation.state);
    let (has_reads, has_other, is_quiescent) = (has("reads"), has("other"), own.raft.is_quiescent());
    let work = Work { has_reads, has_other, is_quiescent, can_serve: true, ..Work::default() };
    let mut sleeps = false;
    match args.positional[0] {
        "tick" => {
            let (mut ticks, ticks_max) = (0, if args.positional.len() > 1 { args.number(1) } else { 1 });
            while ticks < ticks_max && !sleeps && sent.0.borrow().is_empty() {
                assert!(own.hibernation.is_awake(), "a sleeping peer gets no ticks");
                executor::sleep(ctx.config.tick).await;
                (ticks, sleeps) = (ticks + 1, own.hibernator(ctx, executor::now()).tick(work, false));
            }
            out.extend((ticks < ticks_max).then(|| format!("at tick {ticks}:")));
        }
        name @ ("request" | "agree") => {
            let (from, kind) = match name {
                "request" => (2, ExtraMessageType::MsgHibernateRequest),
                _ => (args.number(1), ExtraMessageType::MsgHibernateResponse),
            };
            let index = own.raft.last_index() - u64::from(has("behind"));
            let message = RaftMessage {
                extra_msg: Some(ExtraMessage { r#type: kind as i32, ..Default::default() }),
                extra_ctx: Agreement { term: TERM, index, is_final: has("final") }.encode_to_vec().into(),
                ..Default::default()
            };
            sleeps = own.hibernator(ctx, executor::now()).step_agreement(work, peer(from), &message);
        }
        "store" => {
            let incarnation = 1 + u64::from(has("restarted"));
            Arc::make_mut(&mut ctx.links.borrow_mut()).set_store(StoreId(args.number(1)), incarnation, !has("lost"));
            own.hibernator(ctx, executor::now()).review_links(&ctx.links());
        }
        "pre-vote" => {
            let is_ignored = own.hibernator(ctx, executor::now()).sleeps_through(args.number(1), TERM + 1);
            out.push(if is_ignored { "ignores it" } else { "takes it" }.into());
        }
        "wake" => {
            let silence = ctx.config.ticks_in(executor::now().since(own.role.leader_seen_at));
            let has_lost_leader = own.hibernator(ctx, executor::now()).wake();
            assert!(own.is_leader() || own.raft.silent_ticks() <= silence, "a lease may rest on the missed ticks");
            out.extend(has_lost_leader.then(|| "may campaign".into()));
        }
        name => panic!("no such command: {name}"),
    }
    if sleeps {
        own.hibernator(ctx, executor::now()).fall_asleep();
    }
    out.extend(sent.0.take().iter().map(describe));
    out.extend((own.hibernation.state != before).then(|| format!("{:?}", own.hibernation.state)));
}

fn describe(message: &RaftMessage) -> String {
    let is_final = Agreement::decode(message.extra_ctx.clone()).expect("an agreement").is_final;
    let name = match message.extra_msg.as_ref().expect("an extra message").r#type() {
        ExtraMessageType::MsgHibernateRequest if is_final => "final request",
        ExtraMessageType::MsgHibernateRequest => "request",
        ExtraMessageType::MsgHibernateResponse => "response",
        ExtraMessageType::MsgRegionWakeUp => "wake-up call",
        other => panic!("sends {other:?}"),
    };
    format!("{name} to {}", message.to_peer.expect("a recipient").id)
}

/// A hibernating follower watches its live leader. A hibernating leader watches all others, and has a live quorum.
pub(super) fn check(subject: &mut Subject) {
    let (others, links) = (Vec::from_iter(subject.others()), subject.ctx.links());
    let Subject { ctx, peer: own, .. } = subject;
    if own.hibernation.state != Wakefulness::Hibernating {
        return;
    }
    let mut watched = Vec::from_iter(own.hibernation.watches.iter().map(|watch| watch.peer));
    watched.sort_unstable();
    if own.is_leader() {
        assert_eq!(watched, others);
        assert!(own.raft.is_quiescent() && own.hibernator(ctx, executor::now()).has_live_quorum(&links));
    } else {
        assert_eq!(watched, Vec::from_iter(own.role.leader));
        assert!(own.hibernation.watches[0].is_live(&links));
    }
}
