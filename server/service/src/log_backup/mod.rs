//! Collects the commits of a node's leaders for a log backup. The `server` crate writes them to the storage.
//!
//! Each core subscribes to its leaders as a change feed would, and all subscriptions fill one [`Recorder`].

mod recorder;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, keys};
use bytes::Bytes;
use executor::Class;
use shard::Shard;

use crate::TikvService;
use crate::cdc::resolver::Pace;
use crate::cdc::{CdcEndpoint, subscription};
use crate::state::log_follower::LogFollower;
use recorder::Recording;
pub use recorder::{Chunk, Progress, Recorder};

/// Also the pace at which a core looks for new leaders.
const PACE: Pace = Pace { least: Duration::from_millis(250), per_feed: Duration::from_micros(100) };
const REGIONS_PER_SLICE: usize = 256;
const TRIAL_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The subscriptions of one core.
struct Follower {
    service: Rc<TikvService>,
    endpoint: Rc<CdcEndpoint>,
    recorder: Arc<Recorder>,
    /// By region, and by the number of a range of the task.
    subscribed: RefCell<BTreeMap<(RegionId, usize), Arc<Recording>>>,
}

/// Keeps the leaders of this core subscribed until the recorder stops.
pub async fn follow(service: Rc<TikvService>, recorder: Arc<Recorder>) {
    let endpoint = CdcEndpoint::with(&service, recorder.limits.clone(), Rc::default(), PACE);
    let follower = Rc::new(Follower { service: service.clone(), endpoint, recorder, subscribed: RefCell::default() });
    if follower.recorder.is_native {
        service.log_follower.replace(Some(Rc::<Follower>::downgrade(&follower)));
    }
    while !follower.recorder.is_stopped() {
        for shard in service.host.shards() {
            for regions in shard.region_ids().chunks(REGIONS_PER_SLICE) {
                regions.iter().filter(|id| shard.is_leader(**id)).for_each(|id| follower.subscribe(&shard, *id));
                executor::yield_now().await;
            }
        }
        let pause = PACE.least.max(PACE.per_feed * follower.subscribed.borrow().len() as u32);
        executor::sleep(pause).await;
    }
}

impl Follower {
    fn subscribe(self: &Rc<Self>, shard: &Shard, id: RegionId) {
        let Some(region) = shard.region_by_id(id) else { return };
        for (number, range) in self.recorder.ranges.iter().enumerate() {
            if keys::overlaps(&range.start, &range.end, &region.start_key, &region.end_key)
                && !self.subscribed.borrow().contains_key(&(id, number))
            {
                let recording = self.recorder.register(region.clone(), range, false);
                self.subscribed.borrow_mut().insert((id, number), recording.clone());
                executor::spawn_local(Class::Foreground, self.clone().record(recording, number));
            }
        }
    }

    /// Serves a subscription. After a read error, no other follows until a trial gets through. Each would store the rows
    /// before the error again.
    async fn record(self: Rc<Self>, mut recording: Arc<Recording>, number: usize) {
        let mut pause = Duration::ZERO;
        loop {
            subscription::serve(self.endpoint.clone(), recording.registration()).await;
            if !recording.has_failed() {
                break;
            }
            executor::sleep(pause).await;
            pause = TRIAL_PAUSE_MAX.min(2 * pause + PACE.least);
            recording = self.recorder.register(recording.region.clone(), &self.recorder.ranges[number], true);
        }
        self.subscribed.borrow_mut().remove(&(RegionId(recording.region.id), number));
    }
}

impl LogFollower for Follower {
    fn is_catching_up(&self, id: RegionId, (start, end): &(Bytes, Bytes)) -> bool {
        let shard = self.service.host.local(id).ok().filter(|shard| shard.is_leader(id));
        let Some(region) = shard.and_then(|shard| shard.region_by_id(id)) else { return false };
        let is_interrupted = self.endpoint.is_log_interrupted(id);
        let is_behind = |(number, range): (usize, &cdc::Selection)| {
            keys::overlaps(&range.start, &range.end, start, end)
                && self
                    .subscribed
                    .borrow()
                    .get(&(id, number))
                    .is_none_or(|one| is_interrupted || (!one.follows(&region) && !one.has_failed()))
        };
        !self.recorder.is_stopped()
            && self.recorder.has_room()
            && self.recorder.ranges.iter().enumerate().any(is_behind)
    }

    fn position(&self, region: RegionId) -> (Vec<u64>, u64) {
        let subscribed = self.subscribed.borrow();
        let all = subscribed.range((region, 0)..(region, usize::MAX)).map(|(_, one)| one);
        (
            all.clone().map(|one| one.id).collect(),
            all.map(|one| one.resolved()).fold(self.recorder.global_checkpoint(), u64::max),
        )
    }
}
