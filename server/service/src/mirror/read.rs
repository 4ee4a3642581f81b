//! `Read`: a page of the rows at a timestamp, and their hash.

use bytes::Bytes;
use cdc::{Page, VisibleScan};
use engine::RegionView;
use external_storage::sha256;
use mvcc::ReadError;
use proto::basalt::MirrorResponse;
use proto::cdcpb::event::Row;
use proto::rpc;
use shard::RegionError;

use super::call::{Call, CallError, Snapshot};

/// The bytes that one job of the blocking pool reads.
const STEP_BYTES: usize = 256 << 10;
const PAGE_BYTES_MAX: u64 = 8 << 20;
/// A page of mostly old versions ends after this many steps.
const STEPS_MAX: usize = 64;

/// A scan that continues in the blocking pool.
pub(super) struct Scanner<'a> {
    call: &'a Call,
    snapshot: &'a Snapshot,
    scan: Option<Box<VisibleScan<RegionView>>>,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(call: &'a Call, snapshot: &'a Snapshot) -> Scanner<'a> {
        Scanner { call, snapshot, scan: None }
    }

    /// Reads about `bytes`, and has the pool pass them to `convert`. Returns the page without its rows too.
    pub(super) async fn step<T: Send + 'static>(
        &mut self,
        bytes: usize,
        convert: impl FnOnce(Vec<Row>, Option<&Bytes>) -> T + Send + 'static,
    ) -> Result<(T, Page), CallError> {
        let (Snapshot { plan, view, start, end, .. }, opened) = (self.snapshot, self.scan.take());
        let (view, range, is_raw, ts) =
            (view.clone(), (start.clone(), end.clone()), self.call.is_raw(), self.call.ts());
        let work = move || {
            let open = || VisibleScan::new(&view, (&range.0, &range.1), is_raw, ts).map(Box::new);
            let mut scan = opened.map_or_else(open, Ok)?;
            let mut page = scan.step(bytes.min(STEP_BYTES))?;
            Ok::<_, ReadError>((convert(std::mem::take(&mut page.rows), page.next_key.as_ref()), page, scan))
        };
        let stepped = plan.run(work).await.map_err(RegionError::from)?;
        self.call.check_safe_point(start, end)?;
        let (converted, page, scan) = stepped?;
        // A lagging replica may have applied a commit after the destruction of its range.
        let destroyed = &self.call.host.node.resources.destroyed_ranges;
        if let Some(encoded) = page.without_value.iter().find(|key| !destroyed.contains(key)) {
            let key = base::redact::Quoted(encoded);
            return Err(ReadError::Failed(format!("the committed value of the stored key {key} is missing")).into());
        }
        self.scan = Some(scan);
        Ok((converted, page))
    }
}

pub(super) async fn serve(call: Call) -> Result<MirrorResponse, CallError> {
    let (snapshot, mut response, mut hash) = (call.snapshot().await?, MirrorResponse::default(), 0_u128);
    let (mut scanner, page_bytes) = (Scanner::new(&call, &snapshot), call.request.page_bytes.clamp(1, PAGE_BYTES_MAX));
    let (expiry, omits_rows) = (call.request.expiry, call.request.omits_rows);
    for _ in 0..STEPS_MAX {
        let convert = move |rows: Vec<Row>, _: Option<&Bytes>| {
            let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
            let encoded: Vec<Bytes> = rows.iter().filter(|_| !omits_rows).map(rpc::encode).collect();
            (encoded, rows.len() as u64, bytes as u64, if expiry > 0 { hash_of(&rows, expiry) } else { 0 })
        };
        let ((rows, keys, bytes, sum), page) = scanner.step((page_bytes - response.bytes) as usize, convert).await?;
        response.rows.extend(rows);
        (response.keys, response.bytes, hash) = (response.keys + keys, response.bytes + bytes, hash.wrapping_add(sum));
        (response.versions, response.next_key) = (response.versions + page.versions, page.next_key);
        if response.next_key.is_none() || response.bytes >= page_bytes {
            break;
        }
    }
    Ok(MirrorResponse { hash: Bytes::copy_from_slice(&hash.to_be_bytes()), ..response })
}

/// A sum does not depend on where pages end. Timestamps are left out, because a standby has its own for imported rows.
fn hash_of(rows: &[Row], expiry: u64) -> u128 {
    let mut input = Vec::new();
    let hash = |row: &Row| {
        input.clear();
        input.extend([row.key.len() as u64, row.expire_ts_unix_secs].iter().flat_map(|number| number.to_be_bytes()));
        input.extend_from_slice(&row.key);
        input.extend_from_slice(&row.value);
        u128::from_be_bytes(*sha256(&input).first_chunk().expect("SHA-256 has 32 bytes"))
    };
    rows.iter().filter(|row| !(1..=expiry).contains(&row.expire_ts_unix_secs)).map(hash).fold(0, u128::wrapping_add)
}
