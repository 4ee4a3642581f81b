//! Applies a write entry in two steps, so that another thread can do the work that grows with its size.

use std::sync::Arc;

use bytes::Bytes;
use engine::EncodedBatch;
use proto::metapb;
use raftstore::command::Command;
use raftstore::eraftpb::Entry;

use crate::apply::entry::{Applied, advance, apply_entry, check_changes, encode_ops};
use crate::peer::{PeerMeta, WriteStats};

/// Room for the apply state, so that adding it does not copy the batch.
const SPARE_BYTES: usize = 4096;

/// The write batch of an entry that is valid for `region`.
pub(crate) struct PreparedWrite {
    data: Bytes,
    region: Arc<metapb::Region>,
    batch: EncodedBatch,
    applied: Applied,
    written: WriteStats,
}

impl PreparedWrite {
    /// Returns `None` unless `entry` is a write that a peer with `meta` accepts.
    pub(crate) fn new(meta: &PeerMeta, entry: &Entry) -> Option<PreparedWrite> {
        let Ok(Command::Write(write)) = Command::decode(entry) else { return None };
        check_changes(meta, &write.header, &write.ops).ok()?;
        let mut batch = EncodedBatch::with_capacity(entry.data.len() + SPARE_BYTES);
        let (applied, written) = encode_ops(&write.ops, &mut batch, &meta.region);
        Some(PreparedWrite { data: entry.data.clone(), region: meta.region.clone(), batch, applied, written })
    }

    /// Has the same effect as [`apply_entry`], which it calls if the entry or the region is not the prepared one.
    pub(crate) fn apply(self, meta: &mut PeerMeta, entry: &Entry, batch: &mut EncodedBatch) -> Applied {
        let is_same_entry = std::ptr::eq::<[u8]>(&raw const *self.data, &raw const *entry.data);
        if !is_same_entry || self.region != meta.region || meta.merge.is_some() || batch.count() > 0 {
            return apply_entry(meta, entry, batch);
        }
        *batch = self.batch;
        advance(meta, entry, |meta| {
            meta.record_writes(self.written);
            self.applied
        })
    }
}

#[cfg(test)]
mod tests {
    use raftstore::command::{CfName, Header, WriteOp, encode_write};

    use super::*;

    #[test]
    fn a_prepared_write_equals_an_ordinary_one_whatever_comes_between() {
        let peers = vec![metapb::Peer { id: 2, store_id: 1, ..Default::default() }];
        let region = metapb::Region { id: 1, peers, region_epoch: Some(Default::default()), ..Default::default() };
        let initial = PeerMeta::initial(region, base::StoreId(1)).expect("a local peer");
        let data = encode_write(&Header::default(), &[WriteOp::Put { cf: CfName::Default, key: "k", value: "v" }]);
        let entry = Entry { index: initial.applied_index + 1, term: 9, data, ..Default::default() };
        let changes: [fn(&mut PeerMeta, &mut EncodedBatch); 4] = [
            |_, _| {},
            |meta, _| Arc::make_mut(&mut meta.region).end_key = "a".into(),
            |meta, _| meta.merge = Some(Default::default()),
            |_, batch| batch.delete(mvcc::Cf::Lock, b"earlier"),
        ];
        for change in changes {
            let result = |prepared: Option<PreparedWrite>| {
                let (mut meta, mut batch) = (initial.clone(), EncodedBatch::new());
                change(&mut meta, &mut batch);
                let applied = match prepared {
                    Some(prepared) => prepared.apply(&mut meta, &entry, &mut batch),
                    None => apply_entry(&mut meta, &entry, &mut batch),
                };
                format!("{applied:?} {meta:?} {:?}", batch.encoded())
            };
            assert_eq!(result(Some(PreparedWrite::new(&initial, &entry).expect("a valid write"))), result(None));
        }
    }
}
