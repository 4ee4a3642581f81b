//! A common interface for region requests, so that a client can route and retry all of them with the same code.

use std::fmt::Debug;

use crate::kvrpcpb as kv;
use crate::rpc::{CallContext, Channel, Status};
use crate::{errorpb, tikvpb};

/// The `request_source` with which Basalt's own lock resolver and tools work on the records as they are stored. A node
/// does not check their decisions again, hides no key from their scans, and resolves their locks during a flashback.
pub const DIRECT_SOURCE: &str = "basalt_direct";

/// A request to one region.
pub trait RegionCommand: Clone + Debug + 'static {
    /// The response type.
    type Response: Debug + 'static;

    /// Returns the `context` field, which names the region, its epoch and the peer.
    fn context(&mut self) -> &mut Option<kv::Context>;

    /// Sends the request to a store.
    ///
    /// # Errors
    /// The gRPC status, if the transport or the store fails the call.
    fn send<C: Channel>(
        &self,
        to: &tikvpb::TikvClient<C>,
        cx: CallContext,
    ) -> impl Future<Output = Result<Self::Response, Status>>;

    /// Takes the `region_error` field out of a response.
    fn region_error(response: &mut Self::Response) -> Option<errorpb::Error>;
}

macro_rules! commands {
    ($($request:ident, $response:ident, $method:ident;)+) => {$(
        impl RegionCommand for kv::$request {
            type Response = kv::$response;

            fn context(&mut self) -> &mut Option<kv::Context> {
                &mut self.context
            }

            async fn send<C: Channel>(
                &self,
                to: &tikvpb::TikvClient<C>,
                cx: CallContext,
            ) -> Result<kv::$response, Status> {
                to.$method(cx, self).await
            }

            fn region_error(response: &mut kv::$response) -> Option<errorpb::Error> {
                response.region_error.take()
            }
        }
    )+};
}

commands! {
    GetRequest, GetResponse, kv_get;
    BatchGetRequest, BatchGetResponse, kv_batch_get;
    ScanRequest, ScanResponse, kv_scan;
    RawGetRequest, RawGetResponse, raw_get;
    RawPutRequest, RawPutResponse, raw_put;
    RawBatchPutRequest, RawBatchPutResponse, raw_batch_put;
    RawDeleteRequest, RawDeleteResponse, raw_delete;
    RawBatchDeleteRequest, RawBatchDeleteResponse, raw_batch_delete;
    RawScanRequest, RawScanResponse, raw_scan;
    SplitRegionRequest, SplitRegionResponse, split_region;
    ScanLockRequest, ScanLockResponse, kv_scan_lock;
    PrewriteRequest, PrewriteResponse, kv_prewrite;
    FlushRequest, FlushResponse, kv_flush;
    CommitRequest, CommitResponse, kv_commit;
    CleanupRequest, CleanupResponse, kv_cleanup;
    BatchRollbackRequest, BatchRollbackResponse, kv_batch_rollback;
    ResolveLockRequest, ResolveLockResponse, kv_resolve_lock;
    CheckTxnStatusRequest, CheckTxnStatusResponse, kv_check_txn_status;
    TxnHeartBeatRequest, TxnHeartBeatResponse, kv_txn_heart_beat;
    CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, kv_check_secondary_locks;
    PessimisticLockRequest, PessimisticLockResponse, kv_pessimistic_lock;
    PessimisticRollbackRequest, PessimisticRollbackResponse, kv_pessimistic_rollback;
    DeleteRangeRequest, DeleteRangeResponse, kv_delete_range;
    RawDeleteRangeRequest, RawDeleteRangeResponse, raw_delete_range;
    PrepareFlashbackToVersionRequest, PrepareFlashbackToVersionResponse, kv_prepare_flashback_to_version;
    FlashbackToVersionRequest, FlashbackToVersionResponse, kv_flashback_to_version;
    MvccGetByKeyRequest, MvccGetByKeyResponse, mvcc_get_by_key;
}
