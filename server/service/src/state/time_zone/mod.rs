//! The rules of the time zone that a coprocessor request names.
//!
//! A scan returns a TIMESTAMP in local time, and TiDB converts it back when it rewrites the row. If the two use
//! different rules, the value moves and no longer matches its index. The node therefore reads the same `database` as a
//! TiDB on its machine would. Each request also has the zone's current offset by TiDB's rules, and is refused if the
//! node's rules contradict that.

mod database;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, UnixTime};
use coprocessor::types::TimeZone;
use executor::{Class, IoKind};
use prost::Message as _;
use proto::coprocessor::Request;

use base::LOGICAL_BITS;
use database::Rules;

/// How long a core keeps a zone's rules. An update of the machine's database takes effect within this time.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The most names that a core remembers. The database has about 600.
const CACHED_MAX: usize = 1024;

/// How far TiDB's clock may be from the node's.
const CLOCK_SKEW_SECONDS: u64 = 300;
/// The longest that a statement is assumed to run. All its requests have the offset at its start.
const STATEMENT_SECONDS_MAX: u64 = 7 * 86_400;
/// No zone keeps an offset for less than this.
const OFFSET_SECONDS_MIN: usize = 3600;

/// The time zone fields of a `tipb.DAGRequest`. Decoding them skips the executors.
#[derive(prost::Message)]
struct ZoneFields {
    /// TiDB always sends it. Another client may send only a name.
    #[prost(int64, optional, tag = "3")]
    offset: Option<i64>,
    #[prost(string, tag = "11")]
    name: String,
}

/// One core's cache of time zones.
#[derive(Default)]
pub(crate) struct TimeZones(RefCell<BTreeMap<String, Cached>>);

struct Cached {
    /// `None` for an unknown name.
    rules: Option<Rc<Rules>>,
    loaded: Instant,
}

impl TimeZones {
    /// Returns the zone that the plan of `request` names, if it names one. An error is a message for TiDB's user.
    pub(crate) async fn of_request(&self, request: &Request) -> Result<Option<TimeZone>, String> {
        // The task reports a malformed plan.
        let fields = if request.tp == coprocessor::DAG { ZoneFields::decode(&request.data[..]).ok() } else { None };
        let Some(ZoneFields { offset, name }) = fields.filter(|fields| !fields.name.is_empty()) else {
            return Ok(None);
        };
        let rules = self.find(&name).await?.ok_or_else(|| {
            let name: String = name.chars().take(database::NAME_BYTES_MAX).collect();
            format!("unknown time zone {name:?}; install the same version of tzdata on all TiDB and Basalt machines")
        })?;
        let now = executor::unix_time();
        match offset.filter(|offset| !is_plausible(&rules.zone, *offset, request.start_ts, now)) {
            // A starting TiDB sends this name for its own machine's zone, which need not be the node's.
            Some(offset) if database::is_system(&name) => {
                TimeZone::from_request("", offset).map(Some).map_err(|error| error.to_string())
            }
            Some(offset) => Err(format!(
                "the rules of time zone {name:?} differ: its UTC offset is {offset} s in TiDB, but {} s in this store's \
                 {}; install the same version of tzdata on all TiDB and Basalt machines and restart TiDB, or set \
                 time_zone to an offset such as '+00:00'",
                rules.zone.offset_seconds(now),
                rules.origin,
            )),
            None => Ok(Some(rules.zone.clone())),
        }
    }

    async fn find(&self, name: &str) -> Result<Option<Rc<Rules>>, String> {
        let (now, mut previous) = (executor::now(), None);
        if let Some(cached) = self.0.borrow_mut().get_mut(name) {
            if now.since(cached.loaded) < RELOAD_INTERVAL {
                return Ok(cached.rules.clone());
            }
            // Other requests keep the old rules while this one reloads them.
            (cached.loaded, previous) = (now, cached.rules.clone());
        }
        if !database::is_valid_name(name) {
            return Ok(None);
        }
        let rules = match load(name.to_owned()).await {
            Ok(rules) => rules.map(Rc::new),
            Err(error) => Some(previous.ok_or(error)?),
        };
        let mut cache = self.0.borrow_mut();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(name.to_owned(), Cached { rules: rules.clone(), loaded: now });
        Ok(rules)
    }
}

async fn load(name: String) -> Result<Option<Rules>, String> {
    // Go reads no file for UTC either, and a simulation must not depend on the machine.
    if name == "UTC" || executor::io_kind() == IoKind::Sim {
        return Ok(database::bundled(&name));
    }
    executor::blocking(Class::Foreground, move || database::load(&name)).await
}

/// Returns whether `zone` had `offset` at some time when TiDB may have built the plan, which is between the start of
/// the transaction and now.
fn is_plausible(zone: &TimeZone, offset: i64, start_ts: u64, now: UnixTime) -> bool {
    let now = now.seconds();
    let started = ((start_ts >> LOGICAL_BITS) / 1000).clamp(now.saturating_sub(STATEMENT_SECONDS_MAX), now);
    let earlier = (started.saturating_sub(CLOCK_SKEW_SECONDS)..now).step_by(OFFSET_SECONDS_MIN);
    let mut times = [now, now + CLOCK_SKEW_SECONDS].into_iter().chain(earlier);
    times.any(|seconds| zone.offset_seconds(UnixTime(seconds.saturating_mul(1_000_000_000))) == offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_offsets_are_plausible_only_around_a_transition() {
        // Berlin changed from +01:00 to +02:00 on 2024-03-31 at 01:00 UTC.
        let at = |minutes: i64| (1_711_846_800 + 60 * minutes) as u64;
        let ts = |minutes| (at(minutes) * 1000) << LOGICAL_BITS;
        let zone = database::bundled("Europe/Berlin").expect("a zone").zone;
        for (start_ts, now, expected) in [
            (ts(-10), -10, vec![1]),
            (ts(-1), -1, vec![1, 2]),
            (ts(1), 1, vec![1, 2]),
            (ts(10), 10, vec![2]),
            (ts(-1), 2000, vec![1, 2]),
            (u64::MAX, 1, vec![1, 2]),
            (u64::MAX, 10, vec![2]),
            (0, 20_000, vec![2]),
        ] {
            let fits = |hours: &i64| is_plausible(&zone, hours * 3600, start_ts, UnixTime(at(now) * 1_000_000_000));
            assert_eq!((0..4).filter(fits).collect::<Vec<_>>(), expected, "{start_ts} at {now}");
        }
    }
}
