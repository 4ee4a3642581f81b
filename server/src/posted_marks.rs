//! A copy of the marks of the node's Raft logs in PD's etcd, which shows that a whole data directory is an older copy.
//!
//! The marks are posted after `node.json` has them, so only an older `node.json` can be behind.

use bytes::Bytes;
use pd_client::{PdClient, PdClientError};
use serde::{Deserialize, Serialize};

use crate::NodeIdent;
use crate::ident::ShardMark;

const FORMAT: u32 = 1;

/// See docs/reference/formats.md.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Posting {
    format: u32,
    /// The start that has posted. Releases that post nothing leave the posting of an earlier one.
    start_timestamp: u64,
    logs: Vec<u64>,
}

impl Posting {
    fn is_ahead_of(&self, start_timestamp: u64, marks: &[ShardMark]) -> bool {
        (self.format, self.start_timestamp) == (FORMAT, start_timestamp)
            && self.logs.iter().zip(marks).any(|(posted, mark)| *posted > mark.log)
    }
}

fn key(ident: &NodeIdent) -> Bytes {
    format!("/basalt/marks/{}", ident.store_id).into()
}

/// Posts `marks`, which are durable in the `node.json` of this start. Returns whether PD has them.
pub(crate) async fn post(pd: &PdClient, ident: &NodeIdent, marks: &[ShardMark]) -> Result<bool, PdClientError> {
    let logs = marks.iter().map(|mark| mark.log).collect();
    let posting = Posting { format: FORMAT, start_timestamp: ident.start_timestamp, logs };
    let (key, value) = (key(ident), serde_json::to_vec(&posting).expect("plain data is valid JSON"));
    let revision = pd.etcd_get(&key).await?.map_or(0, |stored| stored.mod_revision);
    pd.etcd_swap(&key, revision, Some(value.into())).await
}

/// Returns whether the run that has written `ident` went on to log more.
pub(crate) async fn is_outdated(pd: &PdClient, ident: &NodeIdent) -> Result<bool, PdClientError> {
    let stored = pd.etcd_get(&key(ident)).await?;
    let posting = stored.and_then(|stored| serde_json::from_slice::<Posting>(&stored.value).ok());
    Ok(posting.is_some_and(|posting| posting.is_ahead_of(ident.start_timestamp, &ident.marks)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_posting_counts_only_for_its_start_and_the_shards_that_remain() {
        let text = r#"{"format":1,"start_timestamp":50,"logs":[7,9]}"#;
        let posting: Posting = serde_json::from_str(text).expect("valid");
        for (start, logs, expected) in
            [(50, &[7, 9][..], false), (50, &[8, 8], true), (51, &[8, 8], false), (50, &[7], false), (50, &[], false)]
        {
            let marks = Vec::from_iter(logs.iter().map(|log| ShardMark { log: *log, ..ShardMark::default() }));
            assert_eq!(posting.is_ahead_of(start, &marks), expected, "{logs:?} of start {start}");
        }
    }
}
