//! Refuses safe points that would harm all clients, whether an RPC sets them or a put of their etcd keys.

use crate::leader::LeaderState;
use crate::leader::tso::fresh_timestamp;
use pd_client::GcKeyKind;
use pd_core::state::GcError;
use proto::rpc::Status;
use std::rc::Rc;

/// Refuses a safe point above the newest timestamp, below which no client could read. 0 only reads the safe point.
pub(super) async fn check_reached(leader_state: &Rc<LeaderState>, given: u64) -> Result<Result<(), GcError>, Status> {
    let newest = if given == 0 { 0 } else { fresh_timestamp(leader_state).await? };
    Ok(if given > newest { Err(GcError::Ahead { given, newest }) } else { Ok(()) })
}

/// Refuses the put of a safe point that is malformed, is in the future or passes a barrier. The write must follow
/// without another await.
pub(super) async fn check_safe_point_puts(
    leader_state: &Rc<LeaderState>,
    puts: &[(&[u8], &[u8])],
) -> Result<(), Status> {
    let refuse = |error: GcError| Status::invalid_argument(error.to_string());
    let mut safe_points = Vec::new();
    for (key, value) in puts {
        let meaning = GcKeyKind::of(leader_state.identity.cluster_id.0, key);
        if let Some((kind, keyspace)) = meaning.filter(|(kind, _)| kind.is_safe_point()) {
            let malformed = || refuse(GcError::Argument(format!("the {kind} must be a timestamp, as digits only")));
            safe_points.push((kind.parse(value).ok_or_else(malformed)?, keyspace));
        }
    }
    let Some(&(highest, _)) = safe_points.iter().max() else { return Ok(()) };
    check_reached(leader_state, highest).await?.map_err(refuse)?;
    leader_state.admit_write().await?;
    let (now, state) = (leader_state.clock.now(), leader_state.peek());
    for (given, keyspace) in safe_points {
        if let Ok(scope) = state.gc_scope(keyspace) {
            state.check_barriers(scope, given, now).map_err(refuse)?;
        }
    }
    Ok(())
}
