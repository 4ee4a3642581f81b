//! Adds scatter-range schedulers, for `pd-ctl` and for TiDB's `/tables/{db}/{table}/scatter`.

use super::range_jobs::{KeyFormat, parse_key};
use super::schedulers::ok_unless_halted;
use super::{Failure, Reply, json_body};
use crate::leader::LeaderState;
use crate::leader::scheduling::change_settings;
use net::HttpRequest;
use pd_core::schedule::SCATTER_RANGE;
use pd_core::schedule::key_ranges::{KeyRange, KeyRanges};

/// The scheduler's name, and the one that older clients send.
pub(super) const NAMES: [&str; 2] = [SCATTER_RANGE, "scatter-range"];
/// The ranges are part of the settings, which are stored whole with each change.
const RANGES_MAX: usize = 1024;
const BYTES_MAX: usize = 256 << 10;

#[derive(serde::Deserialize)]
struct NewRange {
    range_name: String,
    start_key: String,
    end_key: String,
    format: Option<KeyFormat>,
}

/// Returns the range's name within the name of a scatter-range scheduler.
pub(super) fn range_name(scheduler: &str) -> Option<&str> {
    NAMES.iter().find_map(|name| scheduler.strip_prefix(name)?.strip_prefix('-'))
}

/// `POST /schedulers` with one of [`NAMES`]. Repeating a request changes nothing.
pub(super) async fn add(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let NewRange { range_name, start_key, end_key, format } = json_body(request)?;
    if range_name.is_empty() || range_name.contains('/') {
        return Err(Failure::bad_request("range_name must not be empty or contain a slash"));
    }
    let range = KeyRange { start: parse_key(&start_key, format)?, end: parse_key(&end_key, format)? };
    leader_state.admit_write().await?;
    let mut ranges = leader_state.settings().scatter_ranges.clone();
    if let Some(old) = ranges.insert(range_name.clone(), range.clone()).filter(|old| *old != range) {
        return Err(Failure::bad_request(format!("{SCATTER_RANGE}-{range_name} exists for {old}; remove it first")));
    }
    let bytes: usize = ranges.iter().map(|(name, range)| name.len() + range.start.len() + range.end.len()).sum();
    if ranges.len() > RANGES_MAX || bytes > BYTES_MAX {
        return Err(Failure::bad_request(format!(
            "the limit is {RANGES_MAX} scatter ranges with {BYTES_MAX} bytes of names and keys; use a range job"
        )));
    }
    KeyRanges::try_from(Vec::from_iter(ranges.values().cloned())).map_err(Failure::bad_request)?;
    change_settings(leader_state, |config| config.scatter_ranges = ranges).await?;
    ok_unless_halted(leader_state, "The scheduler is created.")
}
