//! `KvDeleteRange`: removes a range from all data CFs, including locks and old versions.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use crate::txn::key;
use crate::{Cf, Modify};

/// Returns the changes that delete the range. An empty end key means the end of the region.
pub fn delete_range(request: &kv::DeleteRangeRequest) -> Vec<Modify> {
    let is_empty = !request.end_key.is_empty() && request.start_key >= request.end_key;
    if request.notify_only || is_empty {
        return Vec::new();
    }
    let bound = |key: &Bytes| if key.is_empty() { Bytes::new() } else { key::encode(key) };
    let (start, end) = (bound(&request.start_key), bound(&request.end_key));
    Cf::DATA.map(|cf| Modify::DeleteRange { cf, start: start.clone(), end: end.clone() }).into()
}
