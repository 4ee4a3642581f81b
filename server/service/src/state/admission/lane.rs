//! How admission control treats each command.

use proto::shallow::tag;
use proto::shallow::wire::{Fields, Value};

use crate::types::command;

/// The field number of `kvrpcpb.PrewriteRequest.for_update_ts`.
const FOR_UPDATE_TS: u32 = 9;

/// Commands that wait for the same resource once they have started. Each lane is shed separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Lane {
    /// Point reads, which wait for the blocking pool after a cache miss.
    Read,
    /// Scans and coprocessor requests, which wait for the pool's scan threads.
    Scan,
    /// Writes, which wait for the Raft loop.
    Write,
}

impl Lane {
    pub(super) const COUNT: usize = 3;
    pub(super) const ALL: [Lane; Lane::COUNT] = [Lane::Read, Lane::Scan, Lane::Write];

    /// Returns the lane of a command that may be shed. Commands that finish transactions, release locks or administer
    /// regions have none.
    pub(super) fn of(tag: u32) -> Option<Lane> {
        match tag {
            tag::RAW_GET
            | tag::RAW_BATCH_GET
            | tag::GET
            | tag::BATCH_GET
            | tag::BUFFER_BATCH_GET
            | command::RAW_GET_KEY_TTL => Some(Lane::Read),
            tag::RAW_SCAN | tag::RAW_BATCH_SCAN | tag::SCAN | tag::COPROCESSOR | command::RAW_CHECKSUM => {
                Some(Lane::Scan)
            }
            tag::RAW_PUT
            | tag::RAW_BATCH_PUT
            | tag::RAW_DELETE
            | tag::RAW_BATCH_DELETE
            | tag::PREWRITE
            | tag::PESSIMISTIC_LOCK
            | tag::FLUSH
            | command::RAW_COMPARE_AND_SWAP => Some(Lane::Write),
            _ => None,
        }
    }

    /// Returns the lane whose backlog includes the command while it runs.
    pub(super) fn occupied_by(tag: u32) -> Option<Lane> {
        match tag {
            // It waits for another transaction, not for this node.
            tag::PESSIMISTIC_LOCK => None,
            tag::COMMIT | tag::BATCH_ROLLBACK => Some(Lane::Write),
            _ => Lane::of(tag),
        }
    }

    pub(super) fn name(self) -> &'static str {
        self.into()
    }
}

/// Returns whether a request is the prewrite of a pessimistic transaction, which holds its locks until it commits.
pub(super) fn holds_locks(tag: u32, body: &[u8]) -> bool {
    tag == tag::PREWRITE && Fields::new(body).any(|field| matches!(field, Ok((FOR_UPDATE_TS, Value::Varint(1..)))))
}
