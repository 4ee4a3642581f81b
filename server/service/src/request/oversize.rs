//! Coprocessor results above [`RESPONSE_BYTES_MAX`]. ADD INDEX reads a whole region without paging, and cannot ask for
//! less.
//!
//! A node holds one such result at a time. The result leaves its core's response quota, where it would keep all other
//! reads waiting. For the same reason a second one does not wait on the node: its client backs off and retries.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use shard::RegionError;

use crate::request::Request;
use crate::shared::ServiceResources;
use crate::types::response::{CommandError, Outcome};
use crate::types::response_quota::{RESPONSE_BYTES_MAX, Reservation};

/// The right to hold the node's oversize response. Any core may drop it.
pub(crate) struct OversizePermit(Arc<ServiceResources>);

impl OversizePermit {
    /// Keeps the permit until `response` is dropped.
    pub(super) fn track(self: Arc<Self>, response: Vec<u8>) -> Bytes {
        Bytes::from_owner(OversizeResponse { response, _permit: self })
    }
}

impl Drop for OversizePermit {
    fn drop(&mut self) {
        self.0.has_oversize_response.store(false, Ordering::Release);
    }
}

struct OversizeResponse {
    response: Vec<u8>,
    _permit: Arc<OversizePermit>,
}

impl AsRef<[u8]> for OversizeResponse {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

impl Request {
    /// Reserves a total of `bytes` for a coprocessor result.
    pub(crate) fn reserve_result(&mut self, bytes: u64) -> Outcome<()> {
        let limit = self.service.config.result_bytes_max.max(RESPONSE_BYTES_MAX);
        if bytes > limit {
            return Err(CommandError::Read(format!(
                "the result of one region is larger than {} MiB; split the region or enable paging",
                limit >> 20
            )));
        }
        match self.oversize {
            Some(_) => Ok(()),
            None if bytes <= RESPONSE_BYTES_MAX => self.reserve_quota(bytes),
            None => {
                self.oversize = Some(Arc::new(self.acquire_permit()?));
                self.reservation = Reservation::default();
                Ok(())
            }
        }
    }

    fn acquire_permit(&self) -> Result<OversizePermit, RegionError> {
        let resources = &self.service.shared;
        if resources.has_oversize_response.swap(true, Ordering::Acquire) {
            let reason = "another very large response is in progress".into();
            return Err(RegionError::ServerIsBusy { reason, backoff_ms: 500 });
        }
        Ok(OversizePermit(resources.clone()))
    }
}
