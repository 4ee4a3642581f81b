//! Tests of changes at run time: their checks, and which overrides outlast a restart.

use std::assert_matches;
use std::sync::Arc;

use anyhow::Result;
use clap::Parser;
use serde_json::{Value, json};
use server::{ConfigChange, ConfigSource, OVERRIDES_FILE};

use super::keys::KEYS;
use super::tests::{LARGE, sized};
use super::*;

const CACHE: &str = "storage.block-cache.capacity";
const FIXTURE: &[u8] = include_bytes!("overrides-1.json");

#[derive(Parser)]
struct Serve {
    #[command(flatten)]
    args: ServeArgs,
}

/// A configuration file and a data directory.
struct Site(tempfile::TempDir);

impl Site {
    fn new(file: &str) -> Site {
        let site = Site(tempfile::tempdir().expect("a directory"));
        site.write("node.toml", file);
        site
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        std::fs::write(self.0.path().join(name), contents).expect("written");
    }

    fn open(&self) -> Result<(Arc<dyn ConfigSource>, Vec<String>)> {
        let dir = self.0.path().display();
        let flags = ["serve".to_owned(), format!("--config={dir}/node.toml"), format!("--data-dir={dir}")];
        let Serve { args } = Serve::parse_from(flags);
        let (config, notes) = Config::for_node(&args)?;
        let (_layer, log) = crate::logging::LogFilter::new(tracing_subscriber::EnvFilter::new("info"));
        let (sizing, reload) = (sized(&config), Box::new(move || Config::for_node(&args)));
        let (live, warnings) =
            LiveConfig::open(Origin { config, notes, sizing, machine: LARGE, log, reload: Some(reload) })?;
        Ok((Arc::new(live), warnings))
    }

    fn start(&self) -> Arc<dyn ConfigSource> {
        self.open().expect("it starts").0
    }

    fn restart(&self, live: &dyn ConfigSource) -> (Arc<dyn ConfigSource>, Vec<String>) {
        self.write(OVERRIDES_FILE, live.stored());
        self.open().expect("it starts")
    }
}

fn change(live: &dyn ConfigSource, values: Value, is_persistent: bool) -> Result<Arc<dyn ConfigSource>, String> {
    let values = serde_json::from_value(values).expect("an object");
    live.after(&ConfigChange::Set { values, is_persistent }).map(|(next, _)| next)
}

fn set(live: &dyn ConfigSource, values: Value) -> Arc<dyn ConfigSource> {
    change(live, values, true).expect("a valid change")
}

fn cache_gib(live: &dyn ConfigSource) -> u64 {
    live.settings().engines.expect("engine settings").block_cache_bytes >> 30
}

#[test]
fn every_online_key_reaches_the_settings_of_the_node() {
    let live = Site::new("").start();
    let unchanged = format!("{:?}", live.settings());
    let candidates =
        [json!(false), json!(0.75), json!(19), json!(5000), json!(4_000_000), json!(3_000_000), json!("7s")];
    let candidates = [&candidates[..], &["300MiB", "77MiB", "300GiB"].map(Value::from)].concat();
    for key in KEYS.iter().filter(|key| key.is_online && key.name != online::LOG_LEVEL) {
        let next = candidates.iter().find_map(|value| change(&*live, json!({ key.name: value }), true).ok());
        let next = next.unwrap_or_else(|| panic!("{} takes none of the values", key.name));
        assert_ne!(format!("{:?}", next.settings()), unchanged, "{}", key.name);
        assert_eq!(format!("{:?}", set(&*next, json!({ key.name: null })).settings()), unchanged, "{}", key.name);
    }
}

#[test]
fn the_whole_result_is_checked() {
    let live = Site::new("").start();
    for (key, value, reason) in [
        ("storage.api-version", json!(2), "cannot be changed at run time"),
        ("raftstore.capacity", json!("lots"), "invalid raftstore.capacity"),
        ("storage.reserve-space", json!("2048TiB"), "at most 1024TiB"),
        ("log.levle", json!("info"), "did you mean `log.level`?"),
        ("log.level", json!("loud"), "invalid log.level"),
        ("coprocessor.region-max-size", json!("1MiB"), "must not be below"),
        (CACHE, json!("180GiB"), "would exceed the memory budget"),
        (CACHE, json!("1TiB"), "but the memory budget is"),
    ] {
        let error = change(&*live, json!({ "split.qps-threshold": 100, key: value }), true).expect_err(reason);
        assert!(error.starts_with("nothing was changed") && error.contains(reason), "{error}");
    }
    let [soft, hard] =
        ["soft", "hard"].map(|kind| format!("storage.flow-control.{kind}-pending-compaction-bytes-limit"));
    let raised = set(&*live, json!({ &hard: "4TiB", &soft: "2TiB" }));
    assert!(change(&*raised, json!({ &hard: null }), true).is_err());
    let until_restart = change(&*live, json!({ &hard: "4TiB" }), false).expect("a valid change");
    assert!(change(&*until_restart, json!({ &soft: "2TiB" }), true).is_err_and(|error| error.contains("restart")));
}

#[test]
fn the_other_caches_follow_the_block_cache_and_the_queues_do_not() {
    let site = Site::new("memory-usage-limit = '4GiB'\nstorage.block-cache.capacity = '1GiB'");
    let live = site.start();
    let halved = set(&*live, json!({ CACHE: "512MiB" }));
    let restarted = site.restart(&*halved).0;
    let [before, after] = [&live, &restarted].map(|live| live.settings().shard);
    assert_eq!(2 * after.row_cache_bytes, before.row_cache_bytes);
    assert_eq!(2 * after.range_cache.bytes_max, before.range_cache.bytes_max);
    assert_eq!(restarted.settings().memory_budget, halved.settings().memory_budget);
    assert_eq!(set(&*restarted, json!({ CACHE: null })).settings().memory_budget, live.settings().memory_budget);
}

#[test]
fn an_override_lasts_until_its_key_is_edited() {
    let site = Site::new("storage.block-cache.capacity = '8GiB'");
    let live = set(&*site.start(), json!({ CACHE: "4GiB", "split.qps-threshold": 5000 }));
    assert_eq!(live.stored(), FIXTURE);
    let live = change(&*live, json!({ CACHE: "2GiB" }), false).expect("a valid change");
    assert_eq!(cache_gib(&*live), 2);
    site.write("node.toml", "storage.block-cache.capacity = '8192MB'\nlog.level = 'warn'");
    assert_eq!(cache_gib(&*site.restart(&*live).0), 4);

    // The default counts as an edit too.
    site.write("node.toml", "storage.block-cache.capacity = '6GiB'\nsplit.qps-threshold = 3000");
    for (edited, warnings) in [site.restart(&*live), live.after(&ConfigChange::Reload).expect("a valid file")] {
        assert_eq!((cache_gib(&*edited), edited.overrides()), (6, "{}".into()));
        assert!(warnings[0].contains("no longer overridden"), "{warnings:?}");
    }
    let after_the_edit = set(&*live, json!({ CACHE: "3GiB" }));
    assert_eq!(cache_gib(&*site.restart(&*after_the_edit).0), 3);
}

#[test]
fn an_override_that_conflicts_with_an_edit_ends_alone() {
    let site = Site::new("");
    let live = set(&*site.start(), json!({ "backup.num-threads": 3, "coprocessor.region-split-size": "1GiB" }));
    site.write("node.toml", "coprocessor.region-max-size = '512MiB'");
    let (restarted, warnings) = site.restart(&*live);
    let settings = restarted.settings();
    assert_eq!((settings.shard.region_split_bytes, settings.service.backup.threads), (256 << 20, 3));
    assert_matches!(&warnings[..], [warning] if warning.contains("must not be below"), "{warnings:?}");
}

#[test]
fn a_reload_names_the_keys_that_need_a_restart() {
    let site = Site::new("");
    let live = site.start();
    site.write("node.toml", "storage.block-cache.capacity = '6GiB'\nbasalt.log-stall = '1s'");
    let (reloaded, warnings) = live.after(&ConfigChange::Reload).expect("a valid file");
    assert_eq!(cache_gib(&*reloaded), 6);
    assert_eq!(warnings, ["basalt.log-stall has changed, but applies only after a restart"]);
    site.write("node.toml", "storage.block-cache.capacity = 'much'");
    assert!(live.after(&ConfigChange::Reload).is_err());
}

#[test]
fn the_stored_format_opens_and_a_corrupt_file_stops_the_start() {
    let site = Site::new("storage.block-cache.capacity = '8GiB'");
    site.write(OVERRIDES_FILE, FIXTURE);
    assert_eq!(cache_gib(&*site.start()), 4);
    for corrupt in [&FIXTURE[..60], b"", br#"{"format":1}"#, br#"{"format":2}"#] {
        site.write(OVERRIDES_FILE, corrupt);
        let error = site.open().expect_err("it is corrupt").to_string();
        assert!(error.contains("overrides.json; delete it"), "{error}");
    }
}
