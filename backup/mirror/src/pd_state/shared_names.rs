//! The names of the items that the mirror has copied between two clusters, in either direction.
//!
//! Each PD has a JSON list of the names that were copied to it, at `/basalt/mirror-items/PEER_CLUSTER_ID/KIND`. Both lists
//! count, so that after a switch the originals follow their copies.

use std::collections::BTreeSet;

use bytes::Bytes;
use client::{Attempt, Failure};
use futures_util::future::try_join;

use crate::{Result, Side};

/// Not below the record's prefix, all of whose keys the mirror and the console poll.
const PREFIX: &str = "/basalt/mirror-items/";

type Names = BTreeSet<String>;

/// The lists of the source and of the target.
pub(super) struct SharedNames<'a>([List<'a>; 2]);

struct List<'a> {
    side: &'a Side,
    key: Bytes,
    names: Names,
}

impl<'a> SharedNames<'a> {
    pub(super) async fn read(kind: &str, [source, target]: [&'a Side; 2]) -> Result<SharedNames<'a>> {
        let lists = try_join(List::read(kind, source, target), List::read(kind, target, source)).await?;
        Ok(SharedNames(lists.into()))
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|list| list.names.contains(name))
    }

    pub(super) async fn add(&mut self, names: impl Iterator<Item = &str>) -> Result<()> {
        let added = names.filter(|name| !self.contains(name)).map(str::to_owned).collect();
        self.0[1].change(&added, &Names::new()).await
    }

    pub(super) async fn retain(&mut self, keeps: impl Fn(&str) -> bool) -> Result<()> {
        for list in &mut self.0 {
            let removed = list.names.iter().filter(|name| !keeps(name)).cloned().collect();
            list.change(&Names::new(), &removed).await?;
        }
        Ok(())
    }
}

impl<'a> List<'a> {
    async fn read(kind: &str, side: &'a Side, peer: &Side) -> Result<List<'a>> {
        let key = format!("{PREFIX}{}/{}", peer.pd.cluster_id(), kind.replace(' ', "-")).into();
        let (names, _) = side.retry("read the names of the copied ones", async || load(side, &key).await).await?;
        Ok(List { side, key, names })
    }

    /// Keeps the changes that another process has made to the stored list meanwhile.
    async fn change(&mut self, added: &Names, removed: &Names) -> Result<()> {
        if added.is_empty() && removed.is_empty() {
            return Ok(());
        }
        let (side, key, changed) = (self.side, &self.key, |names: &Names| &(names | added) - removed);
        let attempt = async || {
            let (stored, revision) = load(side, key).await?;
            let names = changed(&stored);
            let value = (!names.is_empty()).then(|| serde_json::json!(names).to_string().into());
            match side.pd.etcd_swap(key, revision, value).await? {
                true => Ok(()),
                false => Err(Failure::Transient("another process has changed them".into())),
            }
        };
        side.retry("record the names of the copied ones", attempt).await?;
        self.names = changed(&self.names);
        Ok(())
    }
}

/// Returns the stored names and their revision.
async fn load(side: &Side, key: &Bytes) -> Attempt<(Names, i64)> {
    let Some(pair) = side.pd.etcd_get(key).await? else { return Ok((Names::new(), 0)) };
    let unreadable = |error| Failure::Permanent(format!("the key {} is unreadable: {error}", key.escape_ascii()));
    Ok((serde_json::from_slice(&pair.value).map_err(unreadable)?, pair.mod_revision))
}
