//! Scripted tests of the load balancing policy. A script has commands, `---`, and one output line per command.
//!
//! ```text
//! node cores=2 [shards=4] [min=100]   resets the policy: 100 s cooldown, 3 samples, threshold of 130 percent
//! pin 7 8                             pins these regions to their shards
//! sample 0:1=50 0:2=50 1:3=10         one second of load, as shard:region=load
//! sleep 100                           advances the clock by 100 s
//! cost 1 to=1                         the load that migrating region 1 would add to shard 1
//! migrated 1                          records that region 1 migrated for another reason
//! ```
//!
//! A proposed migration takes effect only if later samples list the region on its new shard.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use base::{CoreId, Instant, RegionId, ShardId};
use server::{BalanceConfig, BalancePolicy, RegionLoad};

struct Interpreter {
    policy: BalancePolicy,
    now: Instant,
    pinned: BTreeSet<RegionId>,
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text} is not a number"))
}

fn setting(words: &[&str], name: &str, default: u64) -> u64 {
    let found = words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    found.map_or(default, number)
}

fn shard(text: &str) -> ShardId {
    ShardId(number(text) as u32)
}

/// Parses `shard:region=load`.
fn parse_load(word: &str) -> RegionLoad {
    let (location, load) = word.split_once('=').unwrap_or_else(|| panic!("{word} has no ="));
    let (shard_id, region) = location.split_once(':').unwrap_or_else(|| panic!("{word} has no :"));
    RegionLoad { shard: shard(shard_id), region: RegionId(number(region)), load: number(load) }
}

fn new_policy(words: &[&str]) -> BalancePolicy {
    let cores = setting(words, "cores", 2);
    let config = BalanceConfig {
        interval: Duration::from_secs(1),
        rounds: 3,
        overload_percent: 130,
        load_min: setting(words, "min", 100),
        cooldown: Duration::from_secs(100),
        reports_to_pd: false,
    };
    let shards = 0..setting(words, "shards", cores);
    BalancePolicy::new(config, shards.map(|shard| (ShardId(shard as u32), CoreId((shard % cores) as u16))))
}

impl Interpreter {
    fn run(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            ["node", settings @ ..] => {
                self.policy = new_policy(settings);
                "ok".into()
            }
            ["pin", regions @ ..] => {
                self.pinned = regions.iter().map(|region| RegionId(number(region))).collect();
                "ok".into()
            }
            ["sample", loads @ ..] => {
                self.now = self.now + Duration::from_secs(1);
                let loads: Vec<RegionLoad> = loads.iter().map(|word| parse_load(word)).collect();
                match self.policy.run_round(self.now, &loads, |region| !self.pinned.contains(&region)) {
                    Some(proposal) => format!("region {} to shard {}", proposal.region.0, proposal.target.0),
                    None => "no migration".into(),
                }
            }
            ["sleep", seconds] => {
                self.now = self.now + Duration::from_secs(number(seconds));
                "ok".into()
            }
            ["cost", region, settings @ ..] => {
                let target = ShardId(setting(settings, "to", 0) as u32);
                let cost = self.policy.migration_cost(self.now, RegionId(number(region)), target);
                cost.map_or("not allowed".into(), |cost| cost.to_string())
            }
            ["migrated", region] => {
                self.policy.record_migration(self.now, RegionId(number(region)));
                "ok".into()
            }
            other => panic!("unknown command: {other:?}"),
        }
    }
}

#[test]
fn scripts_produce_the_expected_output() {
    let dir = Path::new("tests/balance");
    let entries = std::fs::read_dir(dir).expect("scripts");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    assert!(paths.len() >= 8, "some scripts are missing");
    for path in paths {
        let text = std::fs::read_to_string(&path).expect("a script");
        let (commands, expected) =
            text.split_once("\n---\n").unwrap_or_else(|| panic!("{} has no ---", path.display()));
        let mut interpreter =
            Interpreter { policy: BalancePolicy::default(), now: Instant(1_000_000_000), pinned: BTreeSet::new() };
        let mut got = String::new();
        for line in commands.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            writeln!(got, "{}", interpreter.run(line)).expect("a string");
        }
        assert_eq!(got.trim_end(), expected.trim_end(), "{}\n{got}", path.display());
    }
}
