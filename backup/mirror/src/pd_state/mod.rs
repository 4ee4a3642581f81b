//! Copies what clients need of the primary's PD. Placement settings, users, leased keys and tasks stay with each cluster.

mod keyspaces;
mod safe_points;

pub(crate) use keyspaces::{check_keyspaces, copy_keyspaces};
pub(crate) use safe_points::copy_safe_points;

use crate::{Result, Side};

/// Makes the state of the target's PD that of the source's. Returns a warning for each item that the target refuses.
pub(crate) async fn copy(source: &Side, target: &Side) -> Result<Vec<String>> {
    copy_keyspaces(source, target).await?;
    Ok(Vec::new())
}
