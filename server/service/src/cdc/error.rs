//! Why a subscription ends, and what its client is told.

use mvcc::ReadError;
use proto::{cdcpb, errorpb};
use shard::RegionError;

use crate::types::errors::region_error;

#[derive(Debug, derive_more::From)]
pub(crate) enum FeedError {
    #[from]
    Region(RegionError),
    #[from]
    Read(ReadError),
    /// The memory quota is exhausted, or the client does not read.
    Congested,
    /// Another registration would fail too.
    Refused(String),
    Duplicate,
    WrongCluster(cdcpb::ClusterIdMismatch),
    /// The client has left or deregistered.
    Cancelled,
}

impl FeedError {
    pub(super) fn into_event(self, region_id: u64, request_id: u64) -> cdcpb::Event {
        let mut out = cdcpb::Error::default();
        match self {
            FeedError::Region(RegionError::NeedsReroute(_)) => {
                out.not_leader = Some(errorpb::NotLeader { region_id, leader: None })
            }
            FeedError::Region(RegionError::Merging(_)) => out.epoch_not_match = Some(Default::default()),
            FeedError::Region(error) => {
                let errorpb::Error { not_leader, epoch_not_match, server_is_busy, .. } = region_error(error);
                out = cdcpb::Error { not_leader, epoch_not_match, server_is_busy, ..out };
            }
            FeedError::Congested => out.congested = Some(cdcpb::Congested { region_id }),
            // No other error has a text and makes TiCDC give up.
            FeedError::Refused(reason) => out.compatibility = Some(cdcpb::Compatibility { required_version: reason }),
            FeedError::Duplicate => out.duplicate_request = Some(cdcpb::DuplicateRequest { region_id }),
            FeedError::WrongCluster(mismatch) => out.cluster_id_mismatch = Some(mismatch),
            FeedError::Read(_) | FeedError::Cancelled => {}
        }
        if out == cdcpb::Error::default() {
            out.region_not_found = Some(errorpb::RegionNotFound { region_id });
        }
        cdcpb::Event { region_id, request_id, index: 0, event: Some(cdcpb::event::Event::Error(out)) }
    }
}
