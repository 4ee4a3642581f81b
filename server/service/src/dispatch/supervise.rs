//! Lock resolution by users who may not write all that the command could change.
//!
//! A reader must finish the transactions whose locks block it. The ordinary handlers believe what a client says about
//! the time and about a transaction's outcome, with which a reader could tear a committed transaction apart. So the
//! node finds the locks itself, skips those outside the grant, and asks the primary about those that the user only reads.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use auth::{Denial, Rights};
use bytes::Bytes;
use mvcc::txn::{TimeStamp, command, holder_infos};
use prost::Message;
use proto::kvrpcpb as kv;
use proto::rpc::{self, Status};
use proto::shallow::tag;
use proto::shallow::wire::{Fields, Value};

use super::authorize::Call;
use super::refusal;
use crate::LockResolver;
use crate::state::pd_clock::PD_TIMEOUT;
use crate::types::response::{ErrorResponse, encode_region_error};

/// The lock TTL of stock clients. A reader cannot make a younger transaction fail for a lock that is yet to be written.
const TTL_MIN: Duration = Duration::from_secs(3);
const LOCKS_PER_SCAN: u32 = 1024;
/// The number of that field in `coprocessor.Request`.
const MAX_KEYS_READ: u32 = 16;

/// Why the work has ended early.
enum Stop {
    Respond(Bytes),
    Fail(Status),
}

impl From<Status> for Stop {
    fn from(status: Status) -> Stop {
        Stop::Fail(status)
    }
}

/// Returns a coprocessor request that reads only its own ranges: one with a limit on its keys looks up no rows.
fn without_lookups(request: Bytes) -> Bytes {
    // The last occurrence of a field counts.
    let last = Fields::new(&request).filter(|field| matches!(field, Ok((MAX_KEYS_READ, _)))).last();
    if matches!(last, Some(Ok((_, Value::Varint(1..))))) {
        return request;
    }
    let limit = rpc::encode(&proto::coprocessor::Request { max_keys_read: u64::MAX, ..Default::default() });
    [request, limit].concat().into()
}

impl Call<'_> {
    /// Serves a command whose [`Admission`](auth::Admission) needs supervision.
    pub(super) async fn supervise(&self, rights: &Rights) -> Result<Bytes, Status> {
        let body = self.body.clone();
        let outcome = match self.tag {
            tag::CHECK_TXN_STATUS => Box::pin(self.check_txn_status(rights, rpc::decode(body)?)).await,
            tag::CHECK_SECONDARY_LOCKS => Box::pin(self.check_secondary_locks(rpc::decode(body)?)).await,
            tag::RESOLVE_LOCK => Box::pin(self.resolve_lock(rights, rpc::decode(body)?)).await,
            tag::PESSIMISTIC_ROLLBACK => Box::pin(self.pessimistic_rollback(rights, rpc::decode(body)?)).await,
            tag::COPROCESSOR => self.serve(self.tag, without_lookups(body)).await.map_err(Stop::Fail),
            _ => Err(Status::internal("the command cannot be supervised").into()),
        };
        match outcome {
            Ok(response) | Err(Stop::Respond(response)) => Ok(response),
            Err(Stop::Fail(status)) => Err(status),
        }
    }

    async fn check_txn_status(&self, rights: &Rights, mut request: kv::CheckTxnStatusRequest) -> Result<Bytes, Stop> {
        let now = self.now().await?;
        // About a primary outside its grant, the user learns the status, and changes nothing that has not expired.
        let is_readable = rights.read.contains(&request.primary_key);
        request.caller_start_ts = if is_readable { request.caller_start_ts } else { 0 };
        let may_roll_back = request.rollback_if_not_exist && has_lived(request.lock_ts, TTL_MIN, now);
        // For a pessimistic lock, the handler only reports that the primary is missing.
        request.rollback_if_not_exist = may_roll_back && (is_readable || request.resolving_pessimistic_lock);
        request.current_ts = request.current_ts.min(now.0);
        (request.verify_is_primary, request.force_sync_commit) = (true, false);
        let encoded = self.serve(self.tag, rpc::encode(&request)).await?;
        let response: kv::CheckTxnStatusResponse = rpc::decode(encoded.clone())?;
        // The secondaries decide an expired async commit, and may be outside the grant.
        let has_expired = |lock: &kv::LockInfo| has_lived(lock.lock_version, Duration::from_millis(lock.lock_ttl), now);
        let mut undecided = response.lock_info.filter(|lock| lock.use_async_commit && has_expired(lock));
        // A client has died before it wrote a primary outside the grant. Only a lock inside the grant proves that.
        if may_roll_back && response.error.is_some_and(|error| error.txn_not_found.is_some()) {
            undecided = self.find_readable_lock(rights, &request).await?;
        }
        let Some(lock) = undecided else { return Ok(encoded) };
        self.resolve_as_node(vec![lock]).await?;
        Ok(self.serve(self.tag, rpc::encode(&request)).await?)
    }

    async fn check_secondary_locks(&self, request: kv::CheckSecondaryLocksRequest) -> Result<Bytes, Stop> {
        if !has_lived(request.start_version, TTL_MIN, self.now().await?) {
            return Err(self.busy("the transaction may still write its locks".into()));
        }
        Ok(self.serve(self.tag, self.body.clone()).await?)
    }

    async fn resolve_lock(&self, rights: &Rights, mut request: kv::ResolveLockRequest) -> Result<Bytes, Stop> {
        if !request.keys.is_empty() {
            request.txn_infos.clear();
        }
        let decisions = command::decisions(&request)
            .map_err(|error| Stop::Respond(rpc::encode(&kv::ResolveLockResponse::key(error.key_error()))))?;
        let is_selected = |lock: &kv::LockInfo| decisions.contains_key(&TimeStamp(lock.lock_version));
        let finish = |start_version, keys| kv::ResolveLockRequest {
            context: request.context.clone(),
            start_version,
            commit_version: decisions[&TimeStamp(start_version)].0,
            keys,
            ..Default::default()
        };
        let is_done = |response: kv::ResolveLockResponse| response.region_error.is_none() && response.error.is_none();
        let newest = decisions.keys().next_back().map_or(0, |start_ts| start_ts.0);
        self.finish_locks(rights, scan_for(&request.context, newest), &request.keys, is_selected, finish, is_done).await
    }

    async fn pessimistic_rollback(
        &self,
        rights: &Rights,
        request: kv::PessimisticRollbackRequest,
    ) -> Result<Bytes, Stop> {
        let kv::PessimisticRollbackRequest { context, start_version, for_update_ts, keys } = request;
        let is_selected = |lock: &kv::LockInfo| {
            let is_pessimistic = matches!(lock.lock_type(), kv::Op::PessimisticLock | kv::Op::SharedPessimisticLock);
            is_pessimistic && lock.lock_version == start_version && lock.lock_for_update_ts <= for_update_ts
        };
        let finish =
            |_, keys| kv::PessimisticRollbackRequest { context: context.clone(), start_version, for_update_ts, keys };
        let is_done =
            |response: kv::PessimisticRollbackResponse| response.region_error.is_none() && response.errors.is_empty();
        self.finish_locks(rights, scan_for(&context, start_version), &keys, is_selected, finish, is_done).await
    }

    /// Finishes the selected locks on `keys`, or in the whole region if there are none. The user's own request, which
    /// `finish` makes for a transaction and some keys, applies only to those that the user may write.
    async fn finish_locks<Request: Message, Response: Message + Default>(
        &self,
        rights: &Rights,
        mut scan: kv::ScanLockRequest,
        keys: &[Bytes],
        is_selected: impl Fn(&kv::LockInfo) -> bool,
        finish: impl Fn(u64, Vec<Bytes>) -> Request,
        is_done: impl Fn(Response) -> bool,
    ) -> Result<Bytes, Stop> {
        let keys: BTreeSet<&Bytes> = keys.iter().collect();
        if let Some((first, last)) = keys.first().zip(keys.last()) {
            (scan.start_key, scan.end_key) = ((*first).clone(), successor(last));
        }
        let mut may_rescan = true;
        'scan: loop {
            let found = self.scan_locks(&scan).await?;
            let (mut writable, mut readable) = (BTreeMap::<u64, Vec<Bytes>>::new(), Vec::new());
            let holders = found.iter().flat_map(holder_infos);
            let mut count = 0;
            for lock in holders.inspect(|_| count += 1).filter(|lock| keys.is_empty() || keys.contains(&lock.key)) {
                if is_selected(lock) && rights.write.contains(&lock.key) {
                    writable.entry(lock.lock_version).or_default().push(lock.key.clone());
                } else if is_selected(lock) && rights.read.contains(&lock.key) {
                    readable.push(lock.clone());
                }
            }
            for (start_ts, keys) in writable {
                let response = self.serve(self.tag, rpc::encode(&finish(start_ts, keys))).await?;
                match is_done(rpc::decode(response.clone())?) {
                    true => {}
                    // A request with keys fails for a lock that was removed after the scan.
                    false if std::mem::take(&mut may_rescan) => continue 'scan,
                    false => return Ok(response),
                }
            }
            if !readable.is_empty() && !self.resolve_as_node(readable).await? {
                return Ok(refusal::response(self.tag, self.caller.refuse(&self.name(), Denial::RunningTransaction))?);
            }
            match found.last().filter(|_| count >= scan.limit) {
                // The limit may have cut the holders of a shared lock short.
                Some(last) if found.len() > 1 => scan.start_key = last.key.clone(),
                Some(_) => scan.limit *= 2,
                // A successful response has no fields set.
                None => return Ok(Bytes::new()),
            }
        }
    }

    async fn scan_locks(&self, scan: &kv::ScanLockRequest) -> Result<Vec<kv::LockInfo>, Stop> {
        let response: kv::ScanLockResponse = rpc::decode(self.serve(tag::SCAN_LOCK, rpc::encode(scan)).await?)?;
        match (response.region_error, response.error) {
            (Some(error), _) => Err(Stop::Respond(encode_region_error(self.tag, &error))),
            // The error may name a lock outside the grant.
            (_, Some(_)) => Err(self.busy("failed to scan the region's locks".into())),
            (None, None) => Ok(response.locks),
        }
    }

    async fn resolve_as_node(&self, locks: Vec<kv::LockInfo>) -> Result<bool, Stop> {
        self.resolver()?.resolve(locks).await.map_err(|error| self.resolver_failed(&error))
    }

    /// Returns a lock in the user's grants that belongs to the transaction of `request`.
    async fn find_readable_lock(
        &self,
        rights: &Rights,
        request: &kv::CheckTxnStatusRequest,
    ) -> Result<Option<kv::LockInfo>, Stop> {
        let copy = Bytes::copy_from_slice;
        let ranges =
            rights.read.ranges().map(|(start, end)| kv::KeyRange { start_key: copy(start), end_key: copy(end) });
        let found = self.resolver()?.find(ranges.collect(), request.lock_ts, request.primary_key.clone());
        found.await.map_err(|error| self.resolver_failed(&error))
    }

    fn resolver(&self) -> Result<Rc<dyn LockResolver>, Status> {
        self.service.lock_resolver.get().cloned().ok_or_else(|| Status::unimplemented("the node resolves no locks"))
    }

    fn resolver_failed(&self, error: &str) -> Stop {
        // The cause may name keys outside the grant.
        tracing::debug!(error, "failed to resolve locks for a reader");
        self.busy("failed to resolve the locks".into())
    }

    async fn now(&self) -> Result<TimeStamp, Stop> {
        let fetched = self.service.concurrency.clock.fetch(&self.service.host, PD_TIMEOUT).await;
        fetched.map_err(|reason| self.busy(format!("timestamps: {reason}")))
    }

    fn busy(&self, reason: String) -> Stop {
        Stop::Respond(refusal::busy(self.tag, reason))
    }
}

fn scan_for(context: &Option<kv::Context>, max_version: u64) -> kv::ScanLockRequest {
    kv::ScanLockRequest { context: context.clone(), max_version, limit: LOCKS_PER_SCAN, ..Default::default() }
}

fn has_lived(start_ts: u64, time: Duration, now: TimeStamp) -> bool {
    u128::from(TimeStamp(start_ts).millis()) + time.as_millis() <= u128::from(now.millis())
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
