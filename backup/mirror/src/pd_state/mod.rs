//! Copies what clients need of the primary's PD. Placement settings, users, leased keys and tasks stay with each cluster.

mod items;
mod keyspaces;
mod label_rules;
mod placement_rules;
mod resource_groups;
mod safe_points;
mod shared_names;

pub(crate) use keyspaces::{check_keyspaces, copy_keyspaces};
pub(crate) use safe_points::copy_safe_points;

use crate::{Result, Side};

/// Makes the state of the target's PD that of the source's. Returns a warning for each item that the target refuses.
pub(crate) async fn copy(source: &Side, target: &Side) -> Result<Vec<String>> {
    copy_keyspaces(source, target).await?;
    let (bundles, labels, groups) = futures_util::future::join3(
        Box::pin(items::copy::<placement_rules::Bundle>(source, target)),
        Box::pin(items::copy::<label_rules::LabelRule>(source, target)),
        Box::pin(items::copy::<proto::resource_manager::ResourceGroup>(source, target)),
    )
    .await;
    Ok([bundles, labels, groups].concat())
}
