//! `DuplicateDetect`: finds the keys of a region that an import has written although they already had a value.
//!
//! Only keys whose newest record is above `min_commit_ts` are checked. The older puts of such a key are duplicates. The
//! search of a key's versions stops at a deletion, or after the first put at or below `min_commit_ts`.

use base::RegionId;
use bytes::Bytes;
use engine::{RegionView, Tier};
use executor::Class;
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Cursor as _, ReadError, ReadView as _};
use proto::import_sstpb::{self as pb, DuplicateDetectResponse as Response};
use proto::rpc::{Outbound, Status};
use shard::{check_store, hex};

use crate::import::Importer;
use crate::request::{region_view, start_repair_on};
use crate::types::errors::region_error;

/// A response is sent once it has this many pairs or bytes.
const RESPONSE_MAX: (usize, usize) = (4096, 1 << 20);

/// Records that one call on the blocking pool reads.
const SLICE_RECORDS: usize = 32 << 10;

/// Streams the duplicates. Sends nothing if there are none.
pub(super) async fn serve(
    importer: &Importer,
    mut request: pb::DuplicateDetectRequest,
    responses: Outbound<Response>,
) -> Result<(), Status> {
    let context = request.context.take().unwrap_or_default();
    importer.check_cluster(&context)?;
    let region = RegionId(context.region_id);
    let read = async {
        check_store(importer.host.node.store, &context)?;
        shard::import::leader_read(&importer.host, context).await
    };
    let mut detector = match read.await {
        Ok(read) => Detector::new(region_view(&read, Tier::Disk).fill_cache(false), &request),
        Err(error) => {
            return responses.send(&Response { region_error: Some(region_error(error)), ..Default::default() }).await;
        }
    };
    while detector.next_key.is_some() {
        let slice;
        (slice, detector) = executor::blocking(Class::Background, move || (detector.next_slice(), detector)).await;
        match slice {
            Ok(pairs) if pairs.is_empty() => {}
            Ok(pairs) => responses.send(&Response { pairs, ..Default::default() }).await?,
            Err(error) => {
                if matches!(error, ReadError::Corrupt(_))
                    && let Some(redirect) = start_repair_on(&importer.host, region).await
                {
                    let region_error = Some(region_error(redirect));
                    return responses.send(&Response { region_error, ..Default::default() }).await;
                }
                let key_error = Some(pb::Error { message: error.to_string(), store_error: None });
                return responses.send(&Response { key_error, ..Default::default() }).await;
            }
        }
    }
    Ok(())
}

/// A scan of the write CF that can pause between any two records.
struct Detector {
    view: RegionView,
    /// The stored key to continue from; `None` at the end.
    next_key: Option<Bytes>,
    end: Bytes,
    min_commit_ts: TimeStamp,
    is_key_only: bool,
    /// The encoded key whose versions are being read.
    current: Bytes,
    walk: Walk,
}

/// The progress through the versions of one key.
enum Walk {
    /// Only the newest put has been read.
    Newest(TimeStamp, WriteRecord),
    /// Duplicates have been reported, and there may be more.
    Reported,
    /// The remaining versions do not matter.
    Done,
}

impl Detector {
    fn new(view: RegionView, request: &pb::DuplicateDetectRequest) -> Detector {
        let bound = |key: &Bytes| if key.is_empty() { Bytes::new() } else { key::encode(key) };
        Detector {
            view,
            next_key: Some(bound(&request.start_key)),
            end: bound(&request.end_key),
            min_commit_ts: TimeStamp(request.min_commit_ts),
            is_key_only: request.key_only,
            current: Bytes::new(),
            walk: Walk::Done,
        }
    }

    /// Continues the scan, and returns the duplicates that it has found. Blocks.
    fn next_slice(&mut self) -> Result<Vec<pb::KvPair>, ReadError> {
        let mut cursor = self.view.cursor(Cf::Write, &self.next_key.take().unwrap_or_default(), &self.end)?;
        let (mut pairs, mut bytes, mut records) = (Vec::new(), 0, 0);
        while let Some((stored_key, value)) = cursor.next_entry()? {
            if records >= SLICE_RECORDS || pairs.len() >= RESPONSE_MAX.0 || bytes >= RESPONSE_MAX.1 {
                self.next_key = Some(stored_key);
                break;
            }
            records += 1 + value.len() / mvcc::txn::BYTES_PER_STEP;
            for (commit_ts, record) in self.visit(&stored_key, &value)?.into_iter().flatten() {
                let pair = self.pair(commit_ts, record)?;
                bytes += pair.key.len() + pair.value.len();
                pairs.push(pair);
            }
        }
        Ok(pairs)
    }

    /// Reads one record, and returns the puts of the current key that it shows to be duplicates.
    fn visit(&mut self, stored_key: &Bytes, value: &Bytes) -> Result<[Option<(TimeStamp, WriteRecord)>; 2], ReadError> {
        let (encoded, commit_ts) = key::split(stored_key)?;
        if encoded != self.current {
            self.current = stored_key.slice_ref(encoded);
            self.walk = if commit_ts > self.min_commit_ts { self.start_walk(commit_ts, value)? } else { Walk::Done };
            return Ok([None, None]);
        }
        if matches!(self.walk, Walk::Done) {
            return Ok([None, None]);
        }
        let record = WriteRecord::decode(value)?;
        let next = match record.kind {
            WriteKind::Lock | WriteKind::Rollback => return Ok([None, None]),
            WriteKind::Put if commit_ts > self.min_commit_ts => Walk::Reported,
            WriteKind::Put | WriteKind::Delete => Walk::Done,
        };
        Ok(match std::mem::replace(&mut self.walk, next) {
            _ if record.kind == WriteKind::Delete => [None, None],
            Walk::Newest(newest_ts, newest) if !self.is_key_only => {
                [Some((newest_ts, newest)), Some((commit_ts, record))]
            }
            _ => [None, Some((commit_ts, record))],
        })
    }

    /// Reads the newest record of a key, which is above `min_commit_ts`. Only the import may have written it, so a
    /// record other than a put is an error.
    fn start_walk(&self, commit_ts: TimeStamp, value: &Bytes) -> Result<Walk, ReadError> {
        let record = WriteRecord::decode(value)?;
        if record.kind == WriteKind::Put {
            return Ok(Walk::Newest(commit_ts, record));
        }
        let (kind, key, min) = (record.kind, hex(&key::decode(&self.current)?), self.min_commit_ts.0);
        Err(ReadError::Failed(format!("key {key} has a {kind:?} record at {}, above min_commit_ts {min}", commit_ts.0)))
    }

    fn pair(&self, commit_ts: TimeStamp, record: WriteRecord) -> Result<pb::KvPair, ReadError> {
        let key = key::decode(&self.current)?;
        let value = match record.short_value {
            _ if self.is_key_only => Bytes::new(),
            Some(value) => value,
            None => {
                let missing = || ReadError::Failed(format!("the value of key {} is missing", hex(&key)));
                self.view.get(Cf::Default, &key::versioned(&self.current, record.start_ts))?.ok_or_else(missing)?
            }
        };
        Ok(pb::KvPair { key, value, commit_ts: commit_ts.0 })
    }
}
