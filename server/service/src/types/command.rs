//! The supported region commands: their gRPC method names and their tags.

use proto::shallow::tag;

/// Commands that `BatchCommands` cannot carry get private tags, above all tags of the protocol.
const PRIVATE_TAG_BASE: u32 = 1000;
pub(crate) const RAW_GET_KEY_TTL: u32 = PRIVATE_TAG_BASE;
pub(crate) const RAW_COMPARE_AND_SWAP: u32 = PRIVATE_TAG_BASE + 1;
pub(crate) const RAW_CHECKSUM: u32 = PRIVATE_TAG_BASE + 2;
pub(crate) const SPLIT_REGION: u32 = PRIVATE_TAG_BASE + 3;
pub(crate) const READ_INDEX: u32 = PRIVATE_TAG_BASE + 4;

pub(crate) const MVCC_GET_BY_KEY: u32 = PRIVATE_TAG_BASE + 5;
pub(crate) const MVCC_GET_BY_START_TS: u32 = PRIVATE_TAG_BASE + 6;
/// The read of an index lookup in another region. No client can send it.
pub(crate) const LOOK_UP_ROWS: u32 = PRIVATE_TAG_BASE + 7;

/// Method names and tags of the unary commands that address a region.
const COMMANDS: [(&str, u32); 38] = [
    ("RawGet", tag::RAW_GET),
    ("RawBatchGet", tag::RAW_BATCH_GET),
    ("RawPut", tag::RAW_PUT),
    ("RawBatchPut", tag::RAW_BATCH_PUT),
    ("RawDelete", tag::RAW_DELETE),
    ("RawBatchDelete", tag::RAW_BATCH_DELETE),
    ("RawScan", tag::RAW_SCAN),
    ("RawBatchScan", tag::RAW_BATCH_SCAN),
    ("RawDeleteRange", tag::RAW_DELETE_RANGE),
    ("RawCoprocessor", tag::RAW_COPROCESSOR),
    ("RawGetKeyTTL", RAW_GET_KEY_TTL),
    ("RawCompareAndSwap", RAW_COMPARE_AND_SWAP),
    ("RawChecksum", RAW_CHECKSUM),
    ("SplitRegion", SPLIT_REGION),
    ("ReadIndex", READ_INDEX),
    ("KvGet", tag::GET),
    ("KvBatchGet", tag::BATCH_GET),
    ("KvScan", tag::SCAN),
    ("Coprocessor", tag::COPROCESSOR),
    ("KvScanLock", tag::SCAN_LOCK),
    ("KvPrewrite", tag::PREWRITE),
    ("KvCommit", tag::COMMIT),
    ("KvCleanup", tag::CLEANUP),
    ("KvBatchRollback", tag::BATCH_ROLLBACK),
    ("KvResolveLock", tag::RESOLVE_LOCK),
    ("KvCheckTxnStatus", tag::CHECK_TXN_STATUS),
    ("KvTxnHeartBeat", tag::TXN_HEART_BEAT),
    ("KvCheckSecondaryLocks", tag::CHECK_SECONDARY_LOCKS),
    ("KvPessimisticLock", tag::PESSIMISTIC_LOCK),
    ("KVPessimisticRollback", tag::PESSIMISTIC_ROLLBACK),
    ("KvFlush", tag::FLUSH),
    ("KvBufferBatchGet", tag::BUFFER_BATCH_GET),
    ("BroadcastTxnStatus", tag::BROADCAST_TXN_STATUS),
    ("KvDeleteRange", tag::DELETE_RANGE),
    ("KvPrepareFlashbackToVersion", tag::PREPARE_FLASHBACK_TO_VERSION),
    ("KvFlashbackToVersion", tag::FLASHBACK_TO_VERSION),
    ("MvccGetByKey", MVCC_GET_BY_KEY),
    ("MvccGetByStartTs", MVCC_GET_BY_START_TS),
];

pub(crate) const COUNT: usize = COMMANDS.len();

/// Returns the tag of a gRPC method.
pub(crate) fn by_name(method: &str) -> Option<u32> {
    COMMANDS.iter().find(|(name, _)| *name == method).map(|(_, tag)| *tag)
}

/// Returns the index of a command, which is below [`COUNT`].
pub(crate) fn index(tag: u32) -> Option<usize> {
    COMMANDS.iter().position(|(_, known)| *known == tag)
}

/// Returns the method names in index order.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().map(|(name, _)| *name)
}

/// Returns the tags in index order.
pub(crate) fn tags() -> impl Iterator<Item = u32> {
    COMMANDS.iter().map(|(_, tag)| *tag)
}

/// Returns the method name of a command, which is empty for an unknown one.
pub(crate) fn name(tag: u32) -> &'static str {
    index(tag).map_or(if tag == LOOK_UP_ROWS { "IndexLookUp" } else { "" }, |index| COMMANDS[index].0)
}

/// Returns whether a command must run to its end even if its client leaves. These update the in-memory pessimistic
/// locks after a write. Commands that latch their keys start a task of their own.
pub(crate) fn must_finish(tag: u32) -> bool {
    matches!(tag, tag::DELETE_RANGE | tag::PREPARE_FLASHBACK_TO_VERSION | SPLIT_REGION)
}

/// Returns whether a command only reads, and may take long enough to be worth cancelling.
pub(crate) fn is_long_read(tag: u32) -> bool {
    let is_batch_get = matches!(tag, tag::RAW_BATCH_GET | tag::BATCH_GET | tag::BUFFER_BATCH_GET | LOOK_UP_ROWS);
    let is_scan = matches!(tag, tag::RAW_SCAN | tag::RAW_BATCH_SCAN | tag::SCAN | tag::SCAN_LOCK);
    is_batch_get || is_scan || matches!(tag, tag::COPROCESSOR | RAW_CHECKSUM | MVCC_GET_BY_START_TS)
}

/// Returns whether the command with this tag is supported.
pub(crate) fn is_supported(tag: u32) -> bool {
    index(tag).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_a_method_of_the_protocol() {
        use proto::rpc::Service as _;
        struct Unimplemented;
        impl proto::tikvpb::Tikv for Unimplemented {}
        let tikv = proto::tikvpb::TikvService::new(std::rc::Rc::new(Unimplemented));
        for name in names() {
            assert_eq!(tikv.shape(name), Some(proto::rpc::Shape::Unary), "{name}");
        }
    }
}
