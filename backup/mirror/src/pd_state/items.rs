//! Copies one kind of PD's named items, such as its resource groups. A round that finds no difference writes nothing.
//!
//! The standby's operator may make items too. The mirror therefore changes and deletes only those with
//! [shared names](super::shared_names), which it records before it creates an item.

use std::collections::{BTreeMap, BTreeSet};

use client::{Attempt, Failure};
use serde_json::Value;

use super::shared_names::SharedNames;
use crate::{Result, Side};

/// The warnings of one kind. A standby that lacks a store label may refuse the rules of thousands of tables.
const WARNINGS_MAX: usize = 20;

/// Items by their names.
pub(super) type Items<T> = BTreeMap<String, T>;

/// An item in a form that is equal on all PDs.
pub(super) trait Item: PartialEq + Sized {
    /// The name of the kind in messages. With hyphens, it is a part of a key in etcd.
    const KIND: &str;
    /// The most changes of one request, which the target accepts or refuses together.
    const BATCH: usize;

    /// Returns the items that a mirror covers, or `None` if the PD lacks the feature.
    async fn list(side: &Side) -> Attempt<Option<Items<Self>>>;

    /// Returns whether a name is not the operator's to choose. The primary's item then replaces any of the standby.
    fn is_reserved(name: &str) -> bool;

    /// Returns whether the item can only be changed, and not deleted.
    fn is_permanent(&self) -> bool {
        false
    }

    /// Returns for each item why it must not be sent to the target, if there is a reason.
    async fn obstacles(_target: &Side, items: &[&Self]) -> Attempt<Vec<Option<String>>> {
        Ok(vec![None; items.len()])
    }

    /// Makes the changes, once.
    async fn write(target: &Side, changes: &[Change<'_, Self>]) -> Attempt<()>;
}

/// An item that differs.
pub(super) struct Change<'a, T> {
    pub(super) name: &'a str,
    /// The target's item.
    pub(super) present: Option<&'a T>,
    /// The source's item.
    pub(super) wanted: Option<&'a T>,
}

/// Returns the warnings. A failure is one too, since the data does not depend on these items.
pub(super) async fn copy<T: Item>(source: &Side, target: &Side) -> Vec<String> {
    let mut warnings = match try_copy::<T>(source, target).await {
        Ok(warnings) => warnings,
        Err(error) => vec![format!("failed to copy the {}s: {error}", T::KIND)],
    };
    if warnings.len() > WARNINGS_MAX {
        let more = warnings.drain(WARNINGS_MAX..).count();
        warnings.push(format!("{more} more {}s differ on {target}", T::KIND));
    }
    warnings
}

async fn try_copy<T: Item>(source: &Side, target: &Side) -> Result<Vec<String>> {
    let (kind, list) = (T::KIND, async |side: &Side| side.retry("list them", async || T::list(side).await).await);
    // The source is read last. Otherwise an item that another process has just copied would look removed.
    let mut shared = SharedNames::read(kind, [source, target]).await?;
    let present = list(target).await?;
    let Some(wanted) = list(source).await? else { return Ok(Vec::new()) };
    let Some(present) = present else {
        let warning = format!("the PD of {target} has no {kind}s, so it lacks {} of {source}", wanted.len());
        return Ok((!wanted.is_empty()).then_some(warning).into_iter().collect());
    };
    let (mut changes, mut warnings) = (Vec::new(), Vec::new());
    let names: BTreeSet<&str> = wanted.keys().chain(present.keys()).map(String::as_str).collect();
    for name in names {
        let change = Change { name, present: present.get(name), wanted: wanted.get(name) };
        match (change.present, change.wanted) {
            (present, wanted) if present == wanted => {}
            (Some(present), None) if present.is_permanent() => {}
            _ if shared.contains(name) => changes.push(change),
            (None, _) => changes.push(change),
            (_, Some(_)) if T::is_reserved(name) => changes.push(change),
            (_, Some(_)) => warnings.push(format!(
                "{target} has its own {kind} {name:?}, which differs from that of {source}; delete it to get a copy"
            )),
            // A trial's TiDB leaves such items, whose table ids the primary's TiDB will use for other tables.
            (_, None) if T::is_reserved(name) => warnings.push(format!(
                "{target} has the {kind} {name:?}, which {source} lacks and the mirror has not made; delete it if a trial \
                 has left it"
            )),
            (_, None) => {}
        }
    }
    let mut refused = remove_obstructed(target, &mut changes).await?;
    shared.add(changes.iter().map(|change| change.name)).await?;
    for batch in changes.chunks(T::BATCH) {
        refused.extend(write(target, batch).await?);
    }
    // A name stays shared while the target has the item. After a switch, its absence there counts as a removal.
    let written = |name: &str| !refused.contains_key(name) && wanted.contains_key(name);
    shared.retain(|name| written(name) || (refused.contains_key(name) && present.contains_key(name))).await?;
    warnings.extend(refused.iter().map(|(name, cause)| format!("{target} refuses the {kind} {name:?}: {cause}")));
    Ok(warnings)
}

/// Removes the changes that cannot succeed, and returns their names with the reasons.
async fn remove_obstructed<'a, T: Item>(
    target: &Side,
    changes: &mut Vec<Change<'a, T>>,
) -> Result<BTreeMap<&'a str, String>> {
    let (names, items): (Vec<&str>, Vec<&T>) =
        changes.iter().filter_map(|change| Some((change.name, change.wanted?))).unzip();
    if items.is_empty() {
        return Ok(BTreeMap::new());
    }
    let obstacles = target.retry("check them", async || T::obstacles(target, &items).await).await?;
    let refused: BTreeMap<_, _> =
        names.into_iter().zip(obstacles).filter_map(|(name, obstacle)| Some((name, obstacle?))).collect();
    changes.retain(|change| !refused.contains_key(change.name));
    Ok(refused)
}

/// Writes a batch, and halves it for as long as the target refuses it. Returns the refused names with the causes.
async fn write<'a, T: Item>(target: &Side, batch: &[Change<'a, T>]) -> Result<Vec<(&'a str, String)>> {
    let (mut batches, mut refused) = (vec![batch], Vec::new());
    while let Some(batch) = batches.pop() {
        let attempt = async || match T::write(target, batch).await {
            Ok(()) => Ok(None),
            // The stock PD refuses some rules with this status.
            Err(Failure::Transient(cause)) if !has_status(&cause, 500) => Err(Failure::Transient(cause)),
            Err(Failure::Transient(cause) | Failure::Unknown(cause) | Failure::Permanent(cause)) => Ok(Some(cause)),
        };
        match (target.retry("write them", attempt).await?, batch) {
            (None, _) => {}
            (Some(cause), [change]) => refused.push((change.name, cause)),
            (Some(_), _) => batches.extend(batch.chunks(batch.len().div_ceil(2))),
        }
    }
    Ok(refused)
}

/// Reads a JSON list. Returns `None` if PD lacks the route (404), or has the feature turned off (412).
pub(super) async fn fetch_list(side: &Side, path: &str) -> Attempt<Option<Vec<Value>>> {
    match side.call_pd("GET", path, &Value::Null).await {
        Ok(Value::Array(items)) => Ok(Some(items)),
        // Go encodes an empty list as `null`.
        Ok(_) => Ok(Some(Vec::new())),
        Err(Failure::Permanent(cause)) if has_status(&cause, 404) || has_status(&cause, 412) => Ok(None),
        Err(failure) => Err(failure),
    }
}

fn has_status(cause: &str, status: u16) -> bool {
    cause.starts_with(&format!("PD responded {status}:"))
}
