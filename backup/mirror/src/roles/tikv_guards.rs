//! Keeps a comparison with TiKV valid until the switch. TiKV's feed omits imports, and the rows that TiDB's DDL rewrites.

use std::time::Duration;

use base::codec::memcomparable;
use bytes::Bytes;
use client::KeyRange;
use futures_util::future::try_join_all;
use proto::import_sstpb::{ImportSstClient, SuspendImportRpcRequest};

use crate::rows::Query;
use crate::{Result, Side};

/// Has all stores refuse imports for `duration`, or accept them again if that is zero.
pub(crate) async fn suspend_imports(side: &Side, duration: Duration) -> Result<()> {
    let request = SuspendImportRpcRequest {
        should_suspend_imports: !duration.is_zero(),
        duration_in_secs: duration.as_secs(),
        caller: "basalt mirror".into(),
    };
    let suspend = async |store| {
        let attempt = async || {
            let importer = ImportSstClient::new(side.channel(store).await?);
            importer
                .suspend_import_rpc(side.call_context(), &request)
                .await
                .map_err(|status| client::Failure::from(status).at(store))
        };
        side.retry("suspend or resume imports", attempt).await
    };
    let outcome = try_join_all(side.data_stores().await?.into_iter().map(suspend)).await;
    // A suspension ends by itself.
    if duration.is_zero() { Ok(()) } else { outcome.map(drop) }
}

/// Returns the version of TiDB's schema, which every DDL statement changes. It is empty without a TiDB.
pub(crate) async fn schema_version(side: &Side) -> Result<String> {
    let start: Bytes = [b"m", &memcomparable(b"SchemaVersionKey")[..], &u64::from(b's').to_be_bytes()].concat().into();
    let key = KeyRange { end: [&start[..], &[0]].concat().into(), start };
    let (_, rows) = side.read_values(&key, Query::rows(side.timestamp().await?, 1 << 20)).await?;
    Ok(rows.first().map(|row| row.value.escape_ascii().to_string()).unwrap_or_default())
}
