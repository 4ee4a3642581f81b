//! The commands and the invariants of [`Replicas`](crate::peer::replicas::Replicas).
//!
//! | Command | Effect |
//! |---|---|
//! | `own HEALTH` | Sets the health of this peer's data. |
//! | `report PEER HEALTH [backlogged] [donors=…] [waiting=…]` | A heartbeat or its response brings this report. |
//! | `outvoted PEER...` | These peers lack the trusted data. Snapshots follow the verdicts, which stay empty. |
//! | `lag` | Ends the period of the followers' lag, if that is due. |
//! | `replicas` | Prints what a leader concludes about its followers. |
//! | `donors` | Prints whom the peer would ask for a snapshot. |
//! | `transfer FROM TO` | Prints whether the leadership may pass. |

use prost::Message as _;
use script_runner::Args;

use super::Subject;
use crate::peer::Health;

/// The report as other releases encode it.
#[derive(prost::Message)]
struct Report {
    #[prost(int32, tag = "100")]
    health: i32,
    #[prost(bool, tag = "102")]
    is_backlogged: bool,
    #[prost(uint64, repeated, tag = "103")]
    donors: Vec<u64>,
    #[prost(uint64, repeated, tag = "104")]
    waiting: Vec<u64>,
}

fn health(word: &str) -> Health {
    match word {
        "intact" => Health::Intact,
        "impaired" => Health::Impaired,
        "corrupt" => Health::Corrupt,
        "blocked" => Health::Blocked,
        _ => panic!("no such health: {word}"),
    }
}

pub(super) fn run(subject: &mut Subject, args: &Args<'_>, out: &mut Vec<String>) {
    let (others, now) = (subject.others(), executor::now());
    let Subject { ctx, peer, .. } = subject;
    match args.positional[0] {
        "own" => peer.repair.data_health = health(args.positional[1]),
        "report" => {
            let report = Report {
                health: health(args.positional[2]) as i32,
                is_backlogged: args.positional.contains(&"backlogged"),
                donors: args.numbers("donors"),
                waiting: args.numbers("waiting"),
            };
            peer.record_health(ctx, args.number(1), &report.encode_to_vec().into());
        }
        "outvoted" => peer.consistency.outvoted = (1..args.positional.len()).map(|at| args.number(at)).collect(),
        "lag" => peer.tick_lag(ctx),
        "transfer" => {
            let is_allowed = peer.replicas(now).allows_transfer(ctx, args.number(1), args.number(2));
            out.push(format!("{} to {}: {}", args.number(1), args.number(2), if is_allowed { "yes" } else { "no" }));
        }
        "replicas" => {
            let replicas = peer.replicas(now);
            let transferee = replicas.transferee().map(|id| id.0);
            let pending = Vec::from_iter(replicas.pending_peers(ctx).iter().map(|peer| peer.id));
            let spare = Vec::from_iter(others.filter(|id| replicas.can_spare(*id)));
            out.push(format!("transferee {transferee:?}, pending {pending:?}, spare {spare:?}"));
            out.extend(replicas.needs_backlogged_followers().then(|| "needs its backlogged followers".into()));
        }
        _ => {
            out.push(format!("donors {:?}", peer.replicas(now).donors(ctx)));
            out.extend(peer.replicas(now).must_yield_to_other_repairs().then(|| "yields to other repairs".into()));
        }
    }
}

/// Leadership can pass back and forth only between intact peers. No peer is its own donor, or pending in its own report.
pub(super) fn check(subject: &Subject) {
    let Subject { ctx, peer, .. } = subject;
    let replicas = peer.replicas(executor::now());
    for other in subject.others() {
        let is_mutual = replicas.is_sound_transfer(1, other) && replicas.is_sound_transfer(other, 1);
        let are_intact = [peer.health(), peer.repair.health_of(other)] == [Health::Intact; 2];
        assert!(!is_mutual || are_intact, "peers 1 and {other} could pass the leadership back and forth");
    }
    assert!(replicas.donors(ctx).iter().all(|id| *id != 1 && peer.repair.health_of(*id) == Health::Intact));
    assert!(replicas.pending_peers(ctx).iter().all(|pending| pending.id != 1));
}
