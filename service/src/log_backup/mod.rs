//! Collects the commits of a node's leaders for a log backup. The `server` crate writes them to the storage.
//!
//! Each core subscribes to its leaders as a change feed would, and all subscriptions fill one [`Recorder`].

mod recorder;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, keys};
use executor::Class;
use shard::Shard;

use crate::TikvService;
use crate::cdc::resolver::Pace;
use crate::cdc::{CdcEndpoint, subscription};
pub use recorder::{Chunk, Progress, Recorder};

/// Also the pace at which a core looks for new leaders.
const PACE: Pace = Pace { least: Duration::from_millis(250), per_feed: Duration::from_micros(100) };
const REGIONS_PER_SLICE: usize = 256;

/// The subscriptions of one core.
struct Follower {
    endpoint: Rc<CdcEndpoint>,
    recorder: Arc<Recorder>,
    /// Regions, each with the number of a range of the task.
    subscribed: RefCell<BTreeSet<(RegionId, usize)>>,
}

/// Keeps the leaders of this core subscribed until the recorder stops.
pub async fn follow(service: Rc<TikvService>, recorder: Arc<Recorder>) {
    let endpoint = CdcEndpoint::with(&service, recorder.limits.clone(), Rc::default(), PACE);
    let follower = Rc::new(Follower { endpoint, recorder, subscribed: RefCell::default() });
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
                && self.subscribed.borrow_mut().insert((id, number))
            {
                let (follower, registration) = (self.clone(), self.recorder.register(region.clone(), range));
                executor::spawn_local(Class::Foreground, async move {
                    subscription::serve(follower.endpoint.clone(), registration).await;
                    follower.subscribed.borrow_mut().remove(&(id, number));
                });
            }
        }
    }
}
