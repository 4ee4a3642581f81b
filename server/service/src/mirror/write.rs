//! The calls that add versions to a standby.

use backup_log::stored_pairs;
use bytes::Bytes;
use cdc::Replacement;
use mvcc::Modify;
use proto::basalt::MirrorResponse;
use proto::cdcpb::event::Row;
use proto::rpc::Status;
use shard::import::ImportError;
use shard::{Access, WriteOptions};

use super::call::{Call, CallError, Snapshot};
use super::read::Scanner;

/// The steps of a scan after which a replacement responds. The region's other writes wait meanwhile.
const REPLACE_STEPS_MAX: usize = 16;

pub(super) fn to_changes(is_api_v2: bool, rows: &[Row]) -> Vec<Modify> {
    let pairs = rows.iter().flat_map(|row| stored_pairs(is_api_v2, row));
    pairs.map(|(cf, key, value)| Modify::Put { cf, key, value }).collect()
}

/// A late put must not follow the collection of the delete that hides it. Returns the leader's term.
fn check_not_late(call: &Call) -> Result<u64, CallError> {
    let (term, region) = (call.shard.check_accepts_write(&call.context)?, call.shard.region(&call.context)?);
    call.check_safe_point(&region.start_key, &region.end_key).map(|()| term)
}

pub(super) async fn write(mut call: Call) -> Result<MirrorResponse, CallError> {
    let is_api_v2 = call.is_api_v2();
    let changes = call.with_rows(move |rows| to_changes(is_api_v2, &rows)).await?;
    let _turn = call.take_turn(Access::Standby).await?;
    call.write(Access::Standby, check_not_late(&call)?, changes).await?;
    Ok(MirrorResponse::default())
}

pub(super) async fn ingest(call: Call) -> Result<MirrorResponse, CallError> {
    let _turn = call.take_turn(Access::Standby).await?;
    check_not_late(&call)?;
    match shard::import::ingest(&call.host, call.context.clone(), &call.request.ssts, None::<std::future::Ready<u64>>)
        .await
    {
        Ok(()) => Ok(MirrorResponse::default()),
        Err(ImportError::Region(error)) => Err(error.into()),
        Err(error) => Err(Status::unknown(error.to_string()).into()),
    }
}

/// Deletes a lock that no transaction can have, because its key is not an encoded one.
pub(super) async fn probe(call: Call) -> Result<MirrorResponse, CallError> {
    shard::read::wait_for_lease(&call.shard, call.region()).await?;
    call.shard.check_accepts_write(&call.context)?;
    let region = call.shard.region(&call.context)?;
    let key = Bytes::from([&region.start_key[..], &[0]].concat());
    let is_encoded = base::codec::decode_memcomparable(&key).is_ok_and(|(_, used)| used == key.len());
    if base::keys::contains(&region.start_key, &region.end_key, &key) && !is_encoded {
        let changes = vec![Modify::Delete { cf: mvcc::Cf::Lock, key }];
        call.shard.write_with(&call.context, changes, WriteOptions::default()).await?;
    }
    Ok(MirrorResponse::default())
}

pub(super) async fn replace(mut call: Call) -> Result<MirrorResponse, CallError> {
    let ts = call.request.ts;
    let replacement = call.with_rows(move |rows| Replacement::new(rows, ts)).await?;
    let _turn = call.take_turn(Access::Standby).await?;
    replace_in((&call, &call.snapshot().await?), Access::Standby, replacement).await
}

/// Writes the changes of `replacement` for the first keys of the snapshot. The call must have its turn.
pub(super) async fn replace_in(
    (call, snapshot): (&Call, &Snapshot),
    access: Access,
    mut replacement: Replacement,
) -> Result<MirrorResponse, CallError> {
    let (is_api_v2, mut response) = (call.is_api_v2(), MirrorResponse::default());
    let mut scanner = Scanner::new(call, snapshot);
    for _ in 0..REPLACE_STEPS_MAX {
        let convert = move |present, end: Option<&Bytes>| {
            let rows = replacement.changes(present, end);
            (to_changes(is_api_v2, &rows), rows.len() as u64, replacement)
        };
        let ((changes, keys, rest), page) = scanner.step(usize::MAX, convert).await?;
        call.write(access, snapshot.read.term, changes).await?;
        (replacement, response.keys, response.next_key) = (rest, response.keys + keys, page.next_key);
        if response.next_key.is_none() {
            break;
        }
    }
    Ok(response)
}
