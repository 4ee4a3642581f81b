//! A request on the core of its region: decoding, admission, snapshots, and encoding of the response.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, RegionId};
use bytes::Bytes;
use mvcc::txn::TimeStamp;
use proto::kvrpcpb::Context;
use proto::rpc::LocalFuture;

use crate::TikvService;
use crate::errors::region_error;
use crate::memory_quota::{ANSWER_BYTES_MAX, Share};
use crate::metrics::count;
use crate::response::{Outcome, Refusal, Refuse, answer_too_large};
use crate::tracker::Ledger;
use engine::{RegionView, Tier};
use shard::{Answered, ApiMode, RegionError, RegionRead, Row, Shard, check_store};

/// How long a request waits for a merge of its region to be over. Most take some milliseconds, and a client that is refused
/// pauses for longer, or gives up: stock Rust clients do so after ten refusals.
const MERGE_WAIT: Duration = Duration::from_millis(800);

/// Most bytes of an answer that come from rows in memory. What else it has is counted as it is read.
const ROWS_BYTES_MAX: usize = 1 << 20;

/// One request at the core of its region.
pub(crate) struct Request {
    pub(crate) service: Rc<TikvService>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) ledger: Ledger,
    /// What the answer takes while it is made.
    pub(crate) share: Share,
    /// The region that it has looked up.
    pub(crate) region: Cell<Option<RegionId>>,
}

impl Request {
    pub(crate) fn new(service: Rc<TikvService>, deadline: Option<Instant>, ledger: Ledger) -> Request {
        Request { service, deadline, ledger, share: Share::default(), region: Cell::new(None) }
    }

    /// The work of one request. Each command has a future of its own size: those of reads take half of what those of
    /// transactions do.
    pub(crate) fn serve<M, A>(
        mut self,
        number: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<A> + 'static,
    ) -> LocalFuture<Answered>
    where
        M: prost::Message + Default + 'static,
        A: Refuse + 'static,
    {
        // Room first: what is made before there is room is made on the stack, and copied with all that it will ever hold.
        let future = Box::write(Box::new_uninit(), async move { self.answer(number, body, handler).await });
        Box::into_pin(future)
    }

    async fn answer<M, A>(
        &mut self,
        number: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<A>,
    ) -> Answered
    where
        M: prost::Message + Default,
        A: Refuse,
    {
        let bytes = body.len();
        let message = match M::decode(body) {
            Ok(message) => message,
            Err(error) => return Answered::Malformed(error.to_string()),
        };
        self.ledger.started = executor::now();
        let service = self.service.clone();
        let outcome = match service.requests.enter(bytes).await {
            Ok(_entered) => handler(self, message).await,
            Err(error) => Err(error.into()),
        };
        let now = executor::now();
        let answer = match outcome {
            Ok(mut answer) => {
                if let Some(details) = answer.exec_details() {
                    *details = Some(self.ledger.details(now));
                }
                answer
            }
            Err(Refusal::Region(RegionError::Moving(region))) => return Answered::Moving(region),
            Err(Refusal::Region(RegionError::Merging(region))) if now.since(self.ledger.arrived) < MERGE_WAIT => {
                return Answered::Moving(region);
            }
            // It has left for another core since it was looked up here; nothing was proposed.
            Err(Refusal::Region(RegionError::RegionNotFound(region)))
                if self.service.host.route(region) != self.service.host.core =>
            {
                return Answered::Moving(region);
            }
            Err(Refusal::Region(RegionError::Undetermined)) => {
                count(&self.service.metrics.undetermined);
                self.service.metrics.done(number, 1, &self.ledger, now);
                return Answered::Undetermined;
            }
            Err(Refusal::Region(error)) => {
                count(&self.service.metrics.region_errors);
                A::region(region_error(error))
            }
            Err(Refusal::Relayed(error)) => {
                count(&self.service.metrics.region_errors);
                A::region(*error)
            }
            Err(Refusal::Request(error)) => A::request(error),
            Err(Refusal::Read(error)) => self.read_failure(error),
            Err(Refusal::Key(error)) => A::key(*error),
        };
        self.service.metrics.done(number, 1, &self.ledger, now);
        Answered::Bytes(self.service.room.answer(answer.encode_to_vec()))
    }

    /// The earlier of the call's deadline and the command's own.
    pub(crate) fn deadline_of(&self, context: &Context) -> Option<Instant> {
        let longest = context.max_execution_duration_ms;
        let own = (longest > 0).then(|| self.ledger.arrived + Duration::from_millis(longest));
        [self.deadline, own].into_iter().flatten().min()
    }

    pub(crate) fn shard(&self, context: &Context) -> Result<Rc<Shard>, RegionError> {
        if self.deadline_of(context).is_some_and(|deadline| executor::now() >= deadline) {
            return Err(RegionError::DeadlineExceeded);
        }
        // Before the look-up: a region that this store never had is of no interest to a client that means another.
        check_store(self.service.host.node.store, context)?;
        self.region.set(Some(RegionId(context.region_id)));
        self.service.host.local(RegionId(context.region_id))
    }

    /// The response to a failed read. Where this replica is corrupt and others exist, clients retry and reach one of them.
    fn read_failure<A: Refuse>(&self, error: String) -> A {
        let is_replicated =
            |region: &RegionId| self.service.host.local(*region).is_ok_and(|shard| shard.begin_repair(*region));
        match self.region.get().filter(|_| error.contains("Corruption")).filter(is_replicated) {
            Some(region) => {
                let not_leader = region_error(RegionError::NotLeader { region, leader: None });
                A::region(proto::errorpb::Error { message: error, ..not_leader })
            }
            None => A::read(error),
        }
    }

    pub(crate) fn storage_version(&self) -> &'static str {
        match self.service.host.node.api {
            ApiMode::V1 => "V1",
            ApiMode::V1Ttl => "V1ttl",
            ApiMode::V2 => "V2",
        }
    }

    /// A view for what only a leader does.
    pub(crate) fn view_of_leader(
        &mut self,
        context: &Context,
    ) -> impl Future<Output = Result<(Rc<Shard>, RegionRead), RegionError>> {
        self.view_of_leader_at(context, TimeStamp::MAX)
    }

    /// The same for a read at `ts`: a region in a flashback serves those of before.
    pub(crate) async fn view_of_leader_at(
        &mut self,
        context: &Context,
        ts: TimeStamp,
    ) -> Result<(Rc<Shard>, RegionRead), RegionError> {
        let shard = self.shard(context)?;
        shard.lease(RegionId(context.region_id)).await?;
        let read = shard.read(context, ts)?;
        self.ledger.snapshot = executor::now();
        Ok((shard, read))
    }

    pub(crate) fn missed(&mut self) {
        self.ledger.cache_misses += 1;
        count(&self.service.metrics.cache_misses);
    }

    /// Whether an answer may have `row` beside `before` bytes without being counted.
    pub(crate) fn has_room_for_row(&self, before: usize, row: &Row) -> bool {
        let bytes = before + row.value.len();
        bytes <= ROWS_BYTES_MAX && self.service.room.has_room(bytes)
    }

    /// Waits until there is room for more of the answer.
    pub(crate) async fn room(&mut self) -> Outcome<()> {
        Ok(self.service.room.wait(&mut self.share).await?)
    }

    /// Counts what the answer takes so far.
    pub(crate) fn hold(&mut self, bytes: u64) -> Outcome<()> {
        if bytes > ANSWER_BYTES_MAX {
            return Err(Refusal::Read(answer_too_large()));
        }
        self.service.room.count(&mut self.share, bytes);
        Ok(())
    }
}

pub(crate) fn region_view(read: &RegionRead, tier: Tier) -> RegionView {
    RegionView::new(read.snapshot.clone(), tier, read.region.start_key.clone(), read.region.end_key.clone())
}
