//! The checks of requests whose rule depends on their content, other than the commands of regions.

use bytes::Bytes;
use proto::etcdserverpb::{self as etcd, request_op, watch_request};
use proto::{keyspacepb, kvrpcpb, meta_storagepb as meta, pdpb, resource_manager as groups};

use crate::Access::{Read, ReadWrite};
use crate::keyspaces::of_keyspace;
use crate::resource_groups::intended_range;
use crate::rights::user_key;
use crate::{Access, Denial, Rights, Roles};

/// The roles that may hold GC back.
pub(crate) const HOLDERS: Roles = Roles::GC.or(Roles::CDC).or(Roles::BACKUP);

/// Defines checks of encoded requests from checks of decoded ones.
macro_rules! checks {
    ($($name:ident($rights:ident, $request:ident: $type:ty) $body:block)+) => {$(
        pub(crate) fn $name($rights: &Rights, encoded: Bytes) -> Result<(), Denial> {
            let $request: $type = prost::Message::decode(encoded).map_err(|_| Denial::Malformed)?;
            $body
        }
    )+};
}

checks! {
    etcd_range(rights, range: etcd::RangeRequest) { rights.check_etcd(Read, &range.key, &range.range_end) }
    etcd_put(rights, put: etcd::PutRequest) { rights.check_etcd(ReadWrite, &put.key, b"") }
    etcd_delete(rights, range: etcd::DeleteRangeRequest) { rights.check_etcd(ReadWrite, &range.key, &range.range_end) }
    etcd_txn(rights, txn: etcd::TxnRequest) { check_txn(rights, &txn) }
    etcd_watch(rights, watch: etcd::WatchRequest) {
        match watch.request_union {
            Some(watch_request::RequestUnion::CreateRequest(new)) => rights.check_etcd(Read, &new.key, &new.range_end),
            _ => Ok(()),
        }
    }
    meta_get(rights, get: meta::GetRequest) { check_meta_read(rights, get.key, get.range_end) }
    meta_watch(rights, watch: meta::WatchRequest) { check_meta_read(rights, watch.key, watch.range_end) }
    meta_put(rights, put: meta::PutRequest) { rights.check_etcd(ReadWrite, &put.key, b"") }
    meta_delete(rights, delete: meta::DeleteRequest) { rights.check_etcd(ReadWrite, &delete.key, &delete.range_end) }
    keyspace_by_id(rights, load: keyspacepb::LoadKeyspaceByIdRequest) {
        let is_own = of_keyspace(load.id, b"").iter().any(|keys| rights.read.overlaps(&keys.start, &keys.end));
        Denial::Keyspace.unless(is_own || rights.has(Roles::MONITOR.or(HOLDERS)))
    }
    list_groups(rights, list: groups::ListResourceGroupsRequest) { check_groups(rights, Read, list.keyspace_id) }
    get_group(rights, get: groups::GetResourceGroupRequest) { check_groups(rights, Read, get.keyspace_id) }
    acquire_tokens(rights, batch: groups::TokenBucketsRequest) {
        batch.requests.iter().try_for_each(|request| check_groups(rights, Read, request.keyspace_id))
    }
    put_group(rights, put: groups::PutResourceGroupRequest) {
        rights.check_role(Roles::TIDB)?;
        check_groups(rights, ReadWrite, put.group.and_then(|group| group.keyspace_id))
    }
    delete_group(rights, delete: groups::DeleteResourceGroupRequest) {
        rights.check_role(Roles::TIDB)?;
        check_groups(rights, ReadWrite, delete.keyspace_id)
    }
    load_global_config(rights, load: pdpb::LoadGlobalConfigRequest) {
        // Clients with resource control read their settings this way.
        if load.config_path == "resource_group/controller" && load.names.is_empty() {
            return Ok(());
        }
        rights.check_role(Roles::TIDB.or(Roles::CDC).or(Roles::BACKUP))
    }
    service_safe_point(rights, update: pdpb::UpdateServiceGcSafePointRequest) {
        check_service(rights, &update.service_id)
    }
    service_safe_point_v2(rights, update: pdpb::UpdateServiceSafePointV2Request) {
        check_service(rights, &update.service_id)
    }
    split(rights, split: pdpb::SplitRegionsRequest) { check_split(rights, &split.split_keys) }
    split_and_scatter(rights, split: pdpb::SplitAndScatterRegionsRequest) { check_split(rights, &split.split_keys) }
    destroy_range(rights, range: kvrpcpb::UnsafeDestroyRangeRequest) {
        rights.check_role(Roles::TIDB)?;
        Denial::Write.unless(rights.write.covers(&range.start_key, &range.end_key))
    }
}

/// PD's handler also checks each region, with [`Rights::check_scatter`].
pub(crate) fn any_writer(rights: &Rights, _: Bytes) -> Result<(), Denial> {
    Denial::Write.unless(!rights.write.is_empty())
}

/// Checks the comparisons and both branches. Every writable key is readable, which covers `prev_kv`.
fn check_txn(rights: &Rights, txn: &etcd::TxnRequest) -> Result<(), Denial> {
    let compares = txn.compare.iter().map(|compare| rights.check_etcd(Read, &compare.key, &compare.range_end));
    let ops = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()).map(|op| match op {
        request_op::Request::RequestRange(range) => rights.check_etcd(Read, &range.key, &range.range_end),
        request_op::Request::RequestPut(put) => rights.check_etcd(ReadWrite, &put.key, b""),
        request_op::Request::RequestDeleteRange(range) => rights.check_etcd(ReadWrite, &range.key, &range.range_end),
        request_op::Request::RequestTxn(inner) => check_txn(rights, inner),
    });
    // A denial that is only logged must not hide one that always holds.
    compares.chain(ops).filter_map(Result::err).min_by_key(|denial| *denial != Denial::Facts).map_or(Ok(()), Err)
}

fn check_meta_read(rights: &Rights, key: Bytes, end: Bytes) -> Result<(), Denial> {
    let (key, end) = intended_range(key, end);
    rights.check_etcd(Read, &key, &end)
}

fn check_groups(rights: &Rights, access: Access, keyspace: Option<groups::KeyspaceIdValue>) -> Result<(), Denial> {
    rights.check_groups(access, keyspace.map(|id| id.value))
}

/// The service `gc_worker` advances the txn safe point. Others only hold it back.
fn check_service(rights: &Rights, service: &[u8]) -> Result<(), Denial> {
    rights.check_role(if service == b"gc_worker" { Roles::GC } else { HOLDERS })
}

fn check_split(rights: &Rights, bounds: &[Bytes]) -> Result<(), Denial> {
    let are_writable = !rights.write.is_empty() && bounds.iter().all(|bound| rights.write.contains(&user_key(bound)));
    Denial::Write.unless(rights.has(Roles::TIDB) || are_writable)
}
