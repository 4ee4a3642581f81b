//! Tests of loading, validation and sizing.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use shard::{PessimisticConfig, ShardConfig};

use super::load::Loader;
use super::*;

/// Returns the configuration and the ignored keys.
fn load_with(text: &str, variables: &[(&str, &str)]) -> Result<(Config, Vec<String>)> {
    let mut loader = Loader::new(Role::Node);
    loader.merge_toml(text)?;
    loader.merge_environment(variables.iter().map(|(name, value)| (name.into(), value.into())), |_| true)?;
    let config = loader.finish()?;
    loader.notes.refuse_mistakes()?;
    Ok((config, loader.notes.ignored))
}

pub(super) fn load(text: &str) -> Result<(Config, Vec<String>)> {
    load_with(text, &[])
}

#[track_caller]
pub(super) fn assert_rejected<T: std::fmt::Debug>(result: Result<T>, expected: &str) {
    let error = format!("{:#}", result.expect_err(expected));
    assert!(error.contains(expected), "expected `{expected}` in: {error}");
}

#[test]
fn tikv_keys_set_their_fields() {
    let (config, ignored) = load(
        "[storage]\napi-version = 2\n[coprocessor]\nregion-max-keys = 100\nregion-split-keys = 50\n\
         region-max-size = \"2MiB\"\nregion-split-size = 1048576\n[raftstore]\nregion-split-check-diff = \"4KiB\"",
    )
    .expect("valid");
    assert_eq!(config.api(), ApiMode::V2);
    assert_eq!((config.region_max_keys(), config.region_split_keys), (100, 50));
    assert_eq!((config.region_max_size(), config.region_split_size), (2 << 20, 1 << 20));
    assert_eq!(sized(&config).shard.split_check_diff_bytes, 4096);
    assert!(ignored.is_empty());
}

#[test]
fn tls_uses_tikv_keys() {
    let (config, ignored) = load(
        "[security]\nca-path = \"/ca.pem\"\ncert-path = \"/cert.pem\"\nkey-path = \"/key.pem\"\n\
         cert-allowed-cn = [\"tidb\", \"pd\"]\nredact-info-log = false",
    )
    .expect("valid");
    let security = config.tls();
    assert_eq!(
        [&security.ca_path, &security.cert_path, &security.key_path].map(|path| path.display().to_string()),
        ["/ca.pem", "/cert.pem", "/key.pem"]
    );
    assert_eq!(security.cert_allowed_cn, ["tidb", "pd"]);
    assert!(ignored.is_empty());
    let (config, _) = load_with("", &[("BASALT_SECURITY__CERT_ALLOWED_CN", "tidb, pd")]).expect("valid");
    assert_eq!(config.tls().cert_allowed_cn, ["tidb", "pd"]);
    assert!(load("[security]\ncert-allowed-cn = 5").is_err());
}

#[test]
fn other_tikv_keys_are_ignored_and_unknown_keys_are_rejected() {
    let (_, ignored) = load("[readpool.unified]\nmax-thread-count = 8\n[rocksdb]\nmax-open-files = 5").expect("valid");
    assert_eq!(ignored, ["readpool.unified.max-thread-count", "rocksdb.max-open-files"]);
    assert!(load("[nonsense]\nkey = 1").is_err());
}

#[test]
fn pessimistic_locks_use_tikv_keys_and_defaults() {
    let keys =
        |text: &str| load(text).map(|(config, ignored)| (sized(&config).shard.pessimistic, ignored)).expect(text);
    let defaults = PessimisticConfig {
        pipelined: true,
        in_memory: true,
        region_bytes_max: 512 << 10,
        node_bytes_max: 100 << 20,
        wait_max: Duration::from_secs(1),
    };
    assert_eq!(keys(""), (defaults, Vec::new()));
    let text =
        "[pessimistic-txn]\nin-memory = false\nin-memory-peer-size-limit = \"1MiB\"\nwake-up-delay-duration = \"20ms\"";
    let changed = PessimisticConfig { in_memory: false, region_bytes_max: 1 << 20, ..defaults };
    assert_eq!(keys(text), (changed, vec!["pessimistic-txn.wake-up-delay-duration".to_owned()]));
    let wait = |value: &str| format!("[pessimistic-txn]\nwait-for-lock-timeout = {value}");
    for value in ["'3s'", "3000"] {
        assert_eq!(
            keys(&wait(value)),
            (PessimisticConfig { wait_max: Duration::from_secs(3), ..defaults }, Vec::new())
        );
    }
    assert!(["0", "-1"].iter().all(|value| load(&wait(value)).is_err()));
}

#[test]
fn pd_keys_are_applied_or_reported_as_ignored() {
    let text = "[pd]\nupdate-interval = '2s'\nenable-forwarding = true\nendpoints = ['pd:2379']\n\
                retry-interval = '300ms'\nretry-log-every = 10\nretry-max-count = -1";
    let (config, ignored) = load(text).expect("valid");
    assert_eq!(config.pd(), PdOptions { update_interval: Duration::from_secs(2), enable_forwarding: true });
    assert_eq!(ignored, ["pd.retry-interval", "pd.retry-log-every", "pd.retry-max-count"]);
}

#[test]
fn block_size_and_compression_can_be_set() {
    let (config, _) = load("[basalt]\nblock-size = \"4KiB\"\nbottommost-compression = \"zstd\"").expect("valid");
    assert_eq!((config.block_size, config.bottommost_compression), (4 << 10, SstCompression::Zstd));
}

#[test]
fn snapshot_bandwidth_can_be_limited_or_unlimited() {
    let rate = |text: &str| load(text).expect(text).0.snapshots().bytes_per_second;
    assert_eq!(rate(""), 100 << 20);
    assert_eq!(rate("[server]\nsnap-io-max-bytes-per-sec = \"1MiB\""), 1 << 20);
    assert_eq!(rate("[server]\nsnap-io-max-bytes-per-sec = 0"), 0);
}

#[test]
fn invalid_values_are_rejected() {
    for text in [
        "[storage]\napi-version = 3",
        "[coprocessor]\nregion-split-keys = 0",
        "[coprocessor]\nregion-max-keys = 5",
        "[coprocessor]\nregion-max-size = \"1parsec\"",
        "[basalt]\nlog-sync = \"never\"",
        "[basalt]\nblock-size = 512",
        "[basalt]\nbottommost-compression = \"snappy\"",
        "[server]\nsnap-io-max-bytes-per-sec = \"1023KiB\"",
        "[basalt]\nbackground-io-max-bytes-per-sec = \"1023KiB\"",
        "[basalt]\ngc-io-max-bytes-per-sec = \"1023KiB\"",
        "[basalt]\ngc-poll-interval = \"99ms\"",
        "[basalt]\ngc-life-time = \"999ms\"",
    ] {
        assert!(load(text).is_err(), "{text}");
    }
}

#[test]
fn sizes_have_binary_units_and_may_have_fractions() {
    for (text, bytes) in [
        ("0", 0),
        ("7B", 7),
        ("4K", 4 << 10),
        ("1GB", 1 << 30),
        (" 2\tMiB ", 2 << 20),
        ("8000000TiB", 8_000_000 << 40),
        ("18446744073709551615", u64::MAX),
        ("1.5GB", 1_610_612_736),
        ("512mb", 512 << 20),
        ("1PiB", 1 << 50),
    ] {
        assert_eq!(values::parse_size(text).expect(text), bytes, "{text}");
    }
    for text in ["", "MiB", "-1MiB", "1,5GB", "1parsec", "1GB2MB", "16777216TiB"] {
        assert!(values::parse_size(text).is_err(), "{text}");
    }
}

#[test]
fn a_size_that_rounds_past_the_largest_integer_is_rejected() {
    for text in ["184467440737095516155", "0_184467440737095516159 KiB", "1.84467440737095516155GB"] {
        assert_rejected(values::parse_size(text), "too many digits");
    }
    for text in ["184467440737095516154", "18446744073709551616"] {
        assert_rejected(values::parse_size(text), "too large");
    }
}

#[test]
fn durations_may_be_compound_or_fractional() {
    let century = 100 * 365 * 86_400_000;
    for (text, millis) in [
        ("0s", 0),
        ("100ms", 100),
        ("090m", 5_400_000),
        (" 2\th ", 7_200_000),
        ("5000000000000h", century),
        ("18446744073709551615ms", century),
        ("1h30m", 5_400_000),
        ("0.5s", 500),
        ("7d", 604_800_000),
        ("1d2h3m4s5ms", 93_784_005),
        ("1us", 1),
    ] {
        assert_eq!(values::parse_duration(text).expect(text), Duration::from_millis(millis), "{text}");
    }
    for text in ["", "0", "10", "s", "-1s", "-1d", "1h ago", "30m1h", "1mo", "1y", "1M"] {
        assert!(values::parse_duration(text).is_err(), "{text}");
    }
}

const MIB: u64 = 1 << 20;
pub(super) const LARGE: Machine =
    Machine { allowed_cpus: 16, usable_cpus: 16, memory_bytes: 256 << 30, open_files: 1 << 20 };

pub(super) fn sized(config: &Config) -> Sizing {
    Sizing::new(config, &LARGE, 16, 0).expect("fits the machine")
}

fn size_for(text: &str, machine: Machine, cores: usize) -> Result<Sizing> {
    Sizing::new(&load(text)?.0, &machine, cores, 0)
}

#[test]
fn unsupported_and_misspelt_security_keys_are_rejected() {
    for (text, expected) in [
        ("security.encryption.data-encryption-method = 'aes256-ctr'", "needs security.encryption.master-key"),
        ("security.encryption.data-encryption-method = 'aes256-gcm'", "expected one of `plaintext`, `aes128-ctr`"),
        ("security.encryption.master-key.type = 'file'", "master-key.path is not set"),
        ("security.encryption.master-key = { type = 'kms', key-id = 'k', vendor = 'ibm' }", "vendor is \"ibm\""),
        ("security.encryption.master-key = { type = 'kms', key-id = 'k', vendor = 'azure' }", "keyvault-url must be"),
        ("security.encryption.master-key = { type = 'kms', key-id = 'k', vendor = 'gcp' }", "projects/P/locations"),
        ("security.encryption.master-key = { type = 'kms', key-id = 'k', azure.client-id = 'c' }", "= \"azure\""),
        ("security.encryption.master-key.gcp.credential-file-path = '/key'", "type = \"kms\""),
        ("security.encryption.master-key = { type = 'file', path = '/key', region = 'r' }", "region needs"),
        ("security.encryption.master-key = { type = 'kms', key-id = 'k', aws.access-key = 'a' }", "or neither"),
        ("security.encryption.master-key.aws.acces-key = 'a'", "master-key.aws.access-key`?"),
        ("security.encryption.previous-master-key = { type = 'file', path = '/key' }", "needs a master-key"),
        (
            "[security.encryption]\nmaster-key = { type = 'file', path = '/k' }\ndata-key-rotation-period = '0s'",
            "at least 1s",
        ),
        ("security.encryption.master-key.type = 'kms'", "master-key.key-id is not set"),
        ("security.encryption.previous-master-key.path = '/key'", "previous-master-key.type = \"file\""),
        ("security.ca_path = 'ca.pem'", "`security.ca-path`?"),
        ("security.cert-alowed-cn = ['pd']", "`security.cert-allowed-cn`?"),
        ("[security.encrypton]", "`security.encryption`?"),
        ("security = true", "must be a table"),
        ("security.redact-info-log = 'yes'", "must be true, false or"),
    ] {
        assert_rejected(load(text), expected);
    }
    let plain = "[security.encryption]\ndata-encryption-method = 'plaintext'\ndata-key-rotation-period = '7d'\n\
                 master-key = { type = 'plaintext' }";
    assert_eq!(load(plain).expect("valid"), (Config::default(), Vec::new()));
}

#[test]
fn values_out_of_range_are_rejected_by_name() {
    for (key, value) in [
        ("raftstore.raft-entry-max-size", "0"),
        ("raftstore.pd-heartbeat-tick-interval", "'0s'"),
        ("raftstore.pd-store-heartbeat-tick-interval", "'0s'"),
        ("pd.update-interval", "'99ms'"),
        ("raftstore.region-compact-check-interval", "'99ms'"),
        ("basalt.log-segment-size", "0"),
        ("basalt.log-segment-size", "5000"),
        ("basalt.log-segment-size", "'8000000TiB'"),
        ("basalt.replay-cap", "'8000000TiB'"),
        ("basalt.compare-interval", "'999ms'"),
        ("basalt.compare-max-bytes-per-sec", "0"),
        ("basalt.scrub-interval", "'999ms'"),
        ("basalt.cold-compression-after", "'999ms'"),
        ("basalt.inline-value-size", "'254B'"),
        ("basalt.inline-value-size", "'17KiB'"),
        ("storage.flow-control.l0-files-threshold", "4"),
        ("storage.flow-control.hard-pending-compaction-bytes-limit", "'1GiB'"),
        ("rocksdb.max-background-jobs", "0"),
        ("coprocessor.region-max-size", "'1MiB'"),
        ("coprocessor.region-split-keys", "0"),
        ("storage.reserve-space", "'8000000TiB'"),
        ("server.labels", "{ Injected-Fault = 'none' }"),
        ("memory-usage-limit", "'1MiB'"),
        ("server.labels", "{ injected-fault = 'none' }"),
    ] {
        assert_rejected(size_for(&format!("{key} = {value}"), LARGE, 0), key);
    }
}

#[test]
fn a_large_machine_keeps_the_defaults_of_a_shard() {
    let (sizing, defaults) = (sized(&Config::default()), ShardConfig::default());
    let limits = |shard: &ShardConfig| {
        (shard.replay_cap_bytes, shard.flush_at_bytes, shard.inbox_max_bytes, shard.raft_queue_bytes)
    };
    assert_eq!(limits(&sizing.shard), limits(&defaults));
    assert_eq!(sizing.service.response_bytes, server::ServiceConfig::default().response_bytes);
    assert_eq!((sizing.log.segment_bytes, sizing.server.core_inbound_bytes), (16 * MIB, 768 * MIB));
    assert_eq!((sizing.cores, sizing.background_jobs, sizing.block_cache_bytes >> 30), (16, 16, 76));
    assert_eq!(sizing.shard.maintenance.pending_limits.soft_bytes, 12 << 30);
    assert!(sizing.warnings.is_empty(), "{:?}", sizing.warnings);
}

#[test]
fn the_parts_fit_into_the_budget_on_any_machine() {
    for memory_mib in [256, 300, 512, 1000, 4096, 20_000, 1 << 20] {
        for cpus in [1, 2, 7, 96] {
            let machine = Machine { allowed_cpus: cpus, usable_cpus: cpus, memory_bytes: memory_mib * MIB, ..LARGE };
            let Sizing { budget, log, .. } = size_for("", machine, 0).expect("fits the machine");
            let sum: u64 = budget.parts.iter().map(|(_, bytes)| bytes).sum();
            assert!(sum <= budget.total_bytes && budget.total_bytes < machine.memory_bytes, "{machine:?}: {budget:?}");
            assert!(log.segment_bytes >= MIB && log.replay_cap_bytes >= 4 * log.segment_bytes, "{log:?}");
        }
    }
}

#[test]
fn the_budget_has_room_for_a_large_result() {
    let room = |gib: u64| {
        let budget = size_for(&format!("memory-usage-limit = '{gib}GiB'"), LARGE, 1).expect("fits the machine").budget;
        budget.parts.iter().find(|(part, _)| *part == "large-result").map(|(_, bytes)| bytes / MIB)
    };
    assert_eq!([2, 4, 16, 128].map(room), [None, Some(256), Some(1024), Some(2048)]);
}

#[test]
fn stored_shards_share_the_budget_of_fewer_cores() {
    let (config, _) = load("memory-usage-limit = '2GiB'").expect("valid");
    let cap = |shards| Sizing::new(&config, &LARGE, 1, shards).expect("fits the machine").shard.replay_cap_bytes;
    assert!(cap(8) <= cap(1) / 8);
}

#[test]
fn settings_that_do_not_fit_are_reported_with_figures() {
    for (text, expected) in [
        ("memory-usage-limit = '1GiB'\nstorage.block-cache.capacity = '2GiB'", "block-cache 2048MiB"),
        ("memory-usage-limit = '1TiB'", "196608MiB is used instead"),
        ("raftstore.raft-entry-max-size = '3GiB'", "the maximum is 128MiB"),
        ("storage.block-cache.capacity = '1GiB'\nbasalt.range-cache = '1GiB'", "768MiB is used instead"),
        ("basalt.range-cache = '100KiB'", "need at least 131072B"),
    ] {
        let warnings = size_for(text, LARGE, 1).expect(text).warnings;
        assert!(warnings.iter().any(|warning| warning.contains(expected)), "{text}: {warnings:?}");
    }
    let few_files = Machine { open_files: 256, ..LARGE };
    assert_rejected(size_for("", few_files, 16), "need 800 open files, but the limit is 256");
    assert_rejected(size_for("", LARGE, 10_000), "--cores");
}

#[test]
fn a_quota_sets_the_cores_and_shared_cpus_are_not_pinned() {
    let limited = Machine { allowed_cpus: 96, usable_cpus: 4, ..LARGE };
    assert_eq!(size_for("", limited, 0).expect("valid").cores, 4);
    assert!(!limited.has_exclusive_cpus(4) && !limited.has_exclusive_cpus(96));
    assert!(LARGE.has_exclusive_cpus(16) && LARGE.has_exclusive_cpus(8) && !LARGE.has_exclusive_cpus(4));
}

#[test]
fn the_environment_overrides_the_file() {
    let variables = [
        ("BASALT_COPROCESSOR__BATCH_SPLIT_LIMIT", "7"),
        ("BASALT_STORAGE__FLOW_CONTROL__ENABLE", "false"),
        ("BASALT_MEMORY_USAGE_LIMIT", "0"),
        ("BASALT_SECURITY__CA_PATH", "007"),
        ("BASALT_DATA_DIR", "not a key"),
    ];
    let text = "memory-usage-limit = '1.5GB'\ncoprocessor.batch-split-limit = 0\nbasalt.gc-life-time = '1h30m'";
    let expected = Config {
        batch_split_limit: 7,
        flow_control: false,
        ca_path: "007".into(),
        gc_life_time: Duration::from_secs(5400),
        ..Config::default()
    };
    assert_eq!(load_with(text, &variables).expect("valid").0, expected);
}

#[test]
fn the_environment_does_not_hide_an_unsupported_value_in_the_file() {
    let variables = [("BASALT_SECURITY__ENCRYPTION__DATA_ENCRYPTION_METHOD", "plaintext")];
    let text = "security.encryption.data-encryption-method = 'aes256-gcm'";
    assert_rejected(load_with(text, &variables), "aes256-gcm");
}

#[test]
fn security_settings_reach_another_process_and_credentials_no_document() {
    let text = "[security]\nredact-info-log = true\n\
                authorization = { mode = 'enforce', nodes = ['node'], admins = ['a', 'b'] }\n\
                [security.encryption.previous-master-key]\ntype = 'kms'\nvendor = 'azure'\nkey-id = 'k'\n\
                azure = { tenant-id = 't', client-id = 'c', keyvault-url = 'v', client-secret = 'CREDENTIAL-3' }\n\
                [security.encryption.master-key]\ntype = 'kms'\nkey-id = 'k'\n\
                aws = { access-key = 'CREDENTIAL-1', secret-access-key = 'CREDENTIAL-2' }";
    let (config, _) = load(text).expect("valid");
    let errors = [text.replace("-2'", "-2"), text.replace("'CREDENTIAL-2'", "['CREDENTIAL-2']")];
    let errors = errors.map(|text| format!("{:#}", load(&text).expect_err("invalid")));
    let shown =
        format!("{config:?} {:?} {} {} {errors:?}", sized(&config), config.to_json(&sized(&config)), config.info());
    assert!(!shown.contains("CREDENTIAL"), "{shown}");
    let variables = config.security_variables().expect("no commas");
    let variables = Vec::from_iter(variables.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    assert_eq!(load_with("", &variables).expect("valid").0, config);
}

#[test]
fn invalid_variables_are_rejected_by_name() {
    for (name, value) in
        [("BASALT_ROCKSDB__MAX_OPEN_FILES", "5"), ("BASALT_STORAGE__ENABLE_TTL", "1"), ("BASALT_SERVER__LABELS", "a=b")]
    {
        assert_rejected(load_with("", &[(name, value)]), name);
    }
    let variable = ("BASALT_SECURITY__CA_PATH".into(), OsString::from_vec(vec![0xff]));
    assert_rejected(Loader::new(Role::Node).merge_environment([variable], |_| true), "not UTF-8");
}

#[test]
fn values_of_the_wrong_type_are_rejected_by_name() {
    for (key, value) in [
        ("basalt.log-sync", "1"),
        ("basalt.log-stall", "500"),
        ("basalt.row-cache", "-1"),
        ("basalt.row-cache", "1.5"),
        ("storage.enable-ttl", "'yes'"),
        ("storage.api-version", "{ major = 1 }"),
        ("server.labels", "{ zone = 1 }"),
        ("server.labels", "1979-05-27"),
        ("security.ca-path", "7"),
    ] {
        assert_rejected(load(&format!("{key} = {value}")), key);
    }
}

#[test]
fn the_split_section_is_honoured_refused_or_listed_as_ignored() {
    let text = "[split]\nqps-threshold = 100\nsplit-balance-score = 0.1\nregion-cpu-overload-threshold-ratio = 0.5";
    let (config, ignored) = load(text).expect("valid");
    assert_eq!((config.split_qps_threshold, config.split_balance_score), (100, 0.1));
    assert_eq!(ignored, ["split.region-cpu-overload-threshold-ratio"]);
    for (key, value) in [
        ("qps-threshold", "20"),
        ("byte-threshold", "0"),
        ("split-balance-score", "1.5"),
        ("split-contained-score", "nan"),
        ("detect-times", "0"),
        ("sample-num", "0"),
        ("sample-threshold", "201"),
    ] {
        assert_rejected(load(&format!("split.{key} = {value}")), key);
    }
}

#[test]
fn quoted_keys_may_contain_dots() {
    let (config, _) = load("'storage.api-version' = '2'\n[server.labels]\n'k8s.io/zone' = 'a'").expect("valid");
    assert_eq!(config.api(), ApiMode::V2);
    assert_eq!(config.labels["k8s.io/zone"], "a");
}

#[test]
fn the_effective_configuration_has_tikv_sections_and_derived_values() {
    let (config, _) = load("storage.api-version = 2\nraftstore.raft-entry-max-size = '1GiB'").expect("valid");
    let document = config.to_json(&sized(&config));
    let raftstore = json!({
        "capacity": "0MiB",
        "hibernate-regions": true,
        "pd-heartbeat-tick-interval": "60000ms",
        "pd-store-heartbeat-tick-interval": "10000ms",
        "raft-entry-max-size": "128MiB",
        "region-compact-check-interval": "10000ms",
        "region-split-check-diff": "16MiB",
    });
    for (pointer, expected) in [
        ("/raftstore", raftstore),
        ("/memory-usage-limit", json!("196608MiB")),
        ("/storage/engine", json!("raft-kv")),
        ("/storage/enable-ttl", json!(true)),
        ("/storage/flow-control/l0-files-threshold", json!(20)),
        ("/pessimistic-txn/in-memory-instance-size-limit", json!("102400KiB")),
        ("/security/encryption/data-encryption-method", json!("plaintext")),
        ("/coprocessor/region-split-size", json!("256MiB")),
        ("/coprocessor/region-split-keys", json!(2_560_000)),
        ("/import/num-threads", json!(sized(&config).cores)),
        ("/basalt/block-size", json!("8192B")),
        ("/basalt/log-sync", json!("auto")),
    ] {
        assert_eq!(document.pointer(pointer), Some(&expected), "{pointer}");
    }
    for key in keys::KEYS {
        assert!(document.pointer(&format!("/{}", key.name.replace('.', "/"))).is_some(), "{}", key.name);
    }
    assert!(!document.to_string().contains("null"), "{document}");
}
