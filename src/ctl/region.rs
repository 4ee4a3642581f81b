//! `basalt ctl region`: the region queries of `pd-ctl`.

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Subcommand, ValueEnum};
use serde_json::Value;

use super::escape;
use super::output::{Format, display, items};
use super::pd_api::{PdRequest, get, url_escape};

pub(super) const COLUMNS: &[&str] =
    &["id", "leader", "stores", "epoch", "MiB", "keys", "read bytes", "written bytes", "start (hex)", "end (hex)"];

/// The default length of a list by key or by rank, as in PD.
const LIMIT: &str = "16";
const CHECKS: [&str; 11] = [
    "miss-peer",
    "extra-peer",
    "down-peer",
    "learner-peer",
    "pending-peer",
    "offline-peer",
    "empty-region",
    "oversized-region",
    "undersized-region",
    "hist-size",
    "hist-keys",
];

#[derive(Subcommand)]
pub(super) enum RegionCommand {
    /// List all regions in key order.
    Scan,
    /// Show the region that contains a key, given in the form of region bounds.
    Key {
        key: String,
        /// Notation of the key.
        #[arg(long, default_value = "hex")]
        format: KeyFormat,
    },
    /// List the regions of a key range, given in the form of region bounds.
    Keys {
        start_key: String,
        end_key: Option<String>,
        #[arg(default_value = LIMIT)]
        limit: u32,
        /// Notation of the keys.
        #[arg(long, default_value = "hex")]
        format: KeyFormat,
    },
    /// List the neighbours of a region.
    Sibling { region: u64 },
    /// List the regions that have a peer on a store.
    Store {
        store: u64,
        /// Kind of the peer.
        #[arg(long = "type", value_name = "TYPE", default_value = "all")]
        #[arg(value_parser = ["all", "leader", "learner", "pending"])]
        kind: String,
    },
    /// List the regions of a keyspace.
    Keyspace {
        #[arg(value_name = "id", value_parser = ["id"], hide_possible_values = true)]
        selector: String,
        keyspace_id: u32,
        #[arg(default_value = LIMIT)]
        limit: u32,
    },
    /// List the regions in a certain condition, or count the regions by size.
    Check {
        /// The condition or histogram.
        #[arg(value_parser = CHECKS)]
        name: String,
        /// Bucket width of a histogram, in MiB or keys.
        bound: Option<u64>,
    },
    /// List the key ranges that no region covers.
    RangeHoles,
    /// List the regions with the most reads.
    Topread(FlowArgs),
    /// List the regions with the most writes.
    Topwrite(FlowArgs),
    /// List the regions with the most conf changes.
    Topconfver(TopArgs),
    /// List the regions with the most splits and merges.
    Topversion(TopArgs),
    /// List the largest regions.
    Topsize(TopArgs),
    /// List the regions with the most keys.
    Topkeys(TopArgs),
}

#[derive(clap::Args)]
pub(super) struct TopArgs {
    #[arg(default_value = LIMIT)]
    limit: u32,
}

#[derive(clap::Args)]
pub(super) struct FlowArgs {
    /// byte, which is the default, or query. May be left out before the limit.
    unit: Option<String>,
    /// Number of regions. Defaults to 16.
    limit: Option<u32>,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum KeyFormat {
    Hex,
    Raw,
    Encode,
}

impl KeyFormat {
    /// Converts a key for use in a URL.
    fn to_url(self, key: &str) -> Result<String> {
        Ok(match self {
            KeyFormat::Hex => url_escape(escape::parse_hex(key.as_bytes())?),
            KeyFormat::Raw => url_escape(key),
            KeyFormat::Encode => url_escape(escape::parse_go_key(key.as_bytes())),
        })
    }
}

impl FlowArgs {
    fn into_path(self, direction: &str) -> Result<String> {
        let (unit, limit) = match (self.unit.as_deref(), self.limit) {
            (None | Some("byte"), limit) => ("flow", limit),
            (Some("query"), limit) => ("query", limit),
            (Some(limit), None) => ("flow", Some(limit.parse().ok().context("expected byte, query or a limit")?)),
            (Some(unit), Some(_)) => bail!("`{unit}` is neither byte nor query"),
        };
        Ok(format!("/{direction}{unit}?limit={}", limit.map_or(LIMIT.to_owned(), |limit| limit.to_string())))
    }
}

impl RegionCommand {
    pub(super) fn into_request(self) -> Result<PdRequest> {
        let path = match self {
            RegionCommand::Key { key, format } => {
                ensure!(!key.is_empty(), "the key is empty; `region keys '' '' 1` shows the first region");
                return Ok(get(format!("/region/key/{}", format.to_url(&key)?), Format::Region));
            }
            RegionCommand::Check { name, bound } => return check(&name, bound),
            RegionCommand::RangeHoles => return Ok(get("/regions/range-holes", Format::Lines)),
            RegionCommand::Scan => "/key?limit=-1".to_owned(),
            RegionCommand::Keys { start_key, end_key, limit, format } => {
                let (start, end) = (format.to_url(&start_key)?, format.to_url(&end_key.unwrap_or_default())?);
                format!("/key?key={start}&end_key={end}&limit={limit}")
            }
            RegionCommand::Sibling { region } => format!("/sibling/{region}"),
            RegionCommand::Store { store, kind } => format!("/store/{store}?type={kind}"),
            RegionCommand::Keyspace { selector, keyspace_id, limit } => {
                format!("/keyspace/{selector}/{keyspace_id}?limit={limit}")
            }
            RegionCommand::Topread(args) => args.into_path("read")?,
            RegionCommand::Topwrite(args) => args.into_path("write")?,
            RegionCommand::Topconfver(TopArgs { limit }) => format!("/confver?limit={limit}"),
            RegionCommand::Topversion(TopArgs { limit }) => format!("/version?limit={limit}"),
            RegionCommand::Topsize(TopArgs { limit }) => format!("/size?limit={limit}"),
            RegionCommand::Topkeys(TopArgs { limit }) => format!("/keys?limit={limit}"),
        };
        Ok(get(format!("/regions{path}"), Format::Regions))
    }
}

fn check(name: &str, bound: Option<u64>) -> Result<PdRequest> {
    let bound = match (name, bound) {
        ("hist-size", bound) => bound.unwrap_or(10),
        ("hist-keys", bound) => bound.unwrap_or(10_000),
        (_, None) => return Ok(get(format!("/regions/check/{name}"), Format::Regions)),
        (_, Some(_)) => bail!("only hist-size and hist-keys take a bound"),
    };
    Ok(get(format!("/regions/check/{name}?bound={bound}"), Format::Histogram))
}

/// Returns a region's cells for [`COLUMNS`]. Peers are named by their stores, with what is special about each.
pub(super) fn row(region: &Value) -> Vec<String> {
    let peer = |peer: &Value| {
        let marks = [
            (peer["role_name"] == "Learner", ":learner"),
            (items(&region["pending_peers"]).any(|pending| pending["id"] == peer["id"]), ":pending"),
            (items(&region["down_peers"]).any(|down| down["peer"]["id"] == peer["id"]), ":down"),
        ];
        let marks: String = marks.into_iter().filter_map(|(applies, mark)| applies.then_some(mark)).collect();
        display(&peer["store_id"]) + &marks
    };
    let mut cells = vec![
        display(&region["id"]),
        display(&region["leader"]["store_id"]),
        items(&region["peers"]).map(peer).collect::<Vec<_>>().join(","),
        format!("{}:{}", display(&region["epoch"]["conf_ver"]), display(&region["epoch"]["version"])),
    ];
    let fields = ["approximate_size", "approximate_keys", "read_bytes", "written_bytes", "start_key", "end_key"];
    cells.extend(fields.map(|name| display(&region[name])));
    cells
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_row_marks_unusual_peers() {
        let peer = |id: u64, role: &str| json!({ "id": id, "store_id": id / 10, "role_name": role });
        let region = json!({
            "id": 2, "start_key": "", "end_key": "6D", "epoch": { "conf_ver": 5, "version": 3 },
            "peers": [peer(10, "Voter"), peer(20, "Voter"), peer(30, "Learner")], "leader": peer(10, "Voter"),
            "pending_peers": [peer(30, "Learner")], "down_peers": [{ "peer": peer(20, "Voter") }],
            "approximate_size": 1, "approximate_keys": 7, "read_bytes": 8, "written_bytes": 9,
        });
        assert_eq!(row(&region), ["2", "1", "1,2:down,3:learner:pending", "5:3", "1", "7", "8", "9", "", "6D"]);
    }
}
