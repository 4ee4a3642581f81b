//! Tests of files as people save and type them, of TiKV's files and flags, and of its data directories.

use std::assert_matches;

use clap::Parser as _;

use super::load::Loader;
use super::tests::{assert_rejected, load, sized};
use super::*;
use crate::cli::{Cli, Command};
use crate::logging::{LogFormat, LogLevel};

/// Loads a file as a restart does.
fn restart(text: impl AsRef<[u8]>) -> anyhow::Result<(Config, Notes)> {
    let mut loader = Loader::new(Role::Node);
    loader.merge_toml(text)?;
    Ok((loader.finish()?, loader.notes))
}

/// Loads `basalt serve` with a file and flags.
fn serve(text: &str, flags: &str) -> anyhow::Result<(Config, Notes)> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, text)?;
    let program = ["basalt", "serve", "-C", file.path().to_str().expect("UTF-8")];
    let cli = Cli::try_parse_from(program.into_iter().chain(flags.split_whitespace()))?;
    let Command::Serve(args) = cli.command else { unreachable!("the subcommand is serve") };
    Config::for_node(&args)
}

#[test]
fn encodings_line_ends_and_letter_case_do_not_matter() {
    let clean = "# größer\n[log]\nlevel = \"warn\"\n[storage]\nenable-ttl = true\napi-version = 2\n";
    let marked = format!("\u{feff}{}", clean.replace('\n', "\r\n"));
    let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    for bytes in [
        marked.clone().into_bytes(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
        clean.replace('\n', "\r").into_bytes(),
        clean.replace("warn", " WARNING").replace("true", "'True'").replace('2', "' 2'").into_bytes(),
    ] {
        assert_eq!(restart(&bytes).expect("valid"), restart(clean).expect("valid"), "{bytes:?}");
    }
    for bytes in [&b"\n# gr\xf6\xdfer"[..], b"\n[\0l\0", b"\xff\xfe\n\0\0\xd8", b"\xff\xfe\n\0x"] {
        assert_rejected(restart(bytes), "line 2: unknown encoding");
    }
}

#[test]
fn a_syntax_error_has_the_line_and_a_remedy() {
    for (line, remedy) in [
        ("capacity = 5GiB", "capacity = \"5GiB\""),
        ("capacity = “5GiB”", "straight quotes"),
        ("capacity\u{a0}= 5", "U+00A0"),
        ("capacity ＝ 5", "U+FF1D"),
        ("capacity: 5", "key = \"value\""),
        ("capacity =", "give a value"),
        ("capacity = 1,000", "without separators"),
        ("capacity = \"5GiB", "check the quotes"),
        ("hibernate regions = true", "hibernate-regions"),
        ("hibernate-regions = True", "hibernate-regions = true"),
        ("raftdb-path = \"D:\\data\"", "single quotes"),
        ("; a comment", "with #"),
        ("```", "code fence"),
        ("[raftstore]", "only once"),
    ] {
        let text = format!("[raftstore]\n\n{line}\n");
        assert_rejected(load(&text), &format!("test.toml, line 3: `{line}`"));
        assert_rejected(load(&text), remedy);
    }
    assert!(load(&format!("{}b = 1", "a.".repeat(100_000))).is_err());
    assert!(load(&format!("a = {}", "{ a = ".repeat(100_000))).is_err());
}

#[test]
fn a_faulty_value_has_the_line_and_the_key() {
    for (key, value, remedy) in [
        ("storage.api-version", "3", "1 or 2"),
        ("coprocessor.region-max-size", "'2MiB'", "raise it"),
        ("server.grpc-compression-type", "'gzip.'", "`gzip`"),
        ("basalt.log-stall", "5", "like \"500ms\""),
        ("server.labels", "'zone=a'", "{ zone = "),
        ("server.addr", "'20160'", "host:port"),
        ("server.advertise-addr", "':20160'", "host:port"),
        ("log.level", "'loud'", "`debug`"),
    ] {
        let text = format!("raftstore.capacity = 0\n{key} = {value}\nbasalt.gc-life-time = '1h'");
        for expected in ["test.toml, line 2: ", key, remedy] {
            assert_rejected(load(&text), expected);
        }
    }
}

#[test]
fn a_mistake_stops_only_a_first_start() {
    for (text, expected) in [
        ("[storage]\napi-vresion = 2", "`storage.api-version`?"),
        ("[storage]\nenableTTL = true", "`storage.enable-ttl`?"),
        ("[storage.block_cache]\ncapacity = 1", "`storage.block-cache.capacity`?"),
        ("[storage.block-cache]\napi_version = 2", "`storage.api-version`?"),
        ("[rocksdb]\nmemory-usage-limit = '1GiB'", "`memory-usage-limit`?"),
        ("[pd]\nendpoint = ['a:1']", "`pd.endpoints`?"),
        ("\n[[storage]]\napi-version = 2", "write [storage]"),
        ("[log]\nlevel = 'loud'", "invalid log.level"),
        ("[server]\ngrpc-stream-initial-window-size = '1GiB'", "from 64KiB to 8MiB"),
        ("\nmemory-usage-limit = 1", "at least 128MiB"),
    ] {
        let (config, notes) = restart(text).expect(text);
        assert_eq!(config, Config::default());
        assert!(notes.messages().concat().contains(expected), "{notes:?}");
        assert_rejected(notes.refuse_mistakes(), "test.toml, line 2: ");
    }
    for (text, expected) in [
        (
            "[Storage]\napi-version = 2",
            "line 2: unknown key `Storage.api-version`; did you mean `storage.api-version`?",
        ),
        ("row-cache = 0", "`basalt.row-cache`?"),
        ("[Security]\nca-path = 'a'", "`security`?"),
    ] {
        assert_rejected(restart(text), expected);
    }
}

#[test]
fn tikv_keys_that_resemble_ours_are_no_mistakes() {
    for key in [
        "abort-on-panic",
        "enable-io-snoop",
        "slow-log-file",
        "in-memory-engine.capacity",
        "log.enable-timestamp",
        "raft-engine.enable",
        "raftdb.max-background-jobs",
        "raftstore.region-compact-check-step",
        "resolved-ts.enable",
        "rocksdb.defaultcf.block-size",
        "rocksdb.max-background-flushes",
        "storage.reserve-raft-space",
    ] {
        assert_eq!(load(&format!("{key} = 1")).expect(key).1, [key]);
    }
}

#[test]
fn region_maximums_follow_the_split_settings() {
    let shard =
        sized(&load("[coprocessor]\nregion-split-size = '1GiB'\nregion-split-keys = 10").expect("valid").0).shard;
    assert_eq!((shard.region_max_bytes, shard.region_max_keys), (1536 << 20, 15));
    let (shard, defaults) = (sized(&Config::default()).shard, shard::ShardConfig::default());
    assert_eq!((shard.region_max_bytes, shard.region_max_keys), (defaults.region_max_bytes, defaults.region_max_keys));
}

#[test]
fn old_log_keys_count_unless_the_new_ones_are_set() {
    let text =
        "log-level = 'error'\nlog-format = 'json'\nlog-file = 'a.log'\n[log.file]\nfilename = 'b.log'\nmax-size = 2";
    let (config, _) = load(text).expect("valid");
    assert_eq!((config.log_level, config.log_format), (LogLevel::Error, LogFormat::Json));
    let file = config.log_file().expect("a file");
    assert_eq!((file.path.to_str(), file.bytes_max), (Some("b.log"), 2 << 20));
}

#[test]
fn flags_override_the_file() {
    let text = "pd.endpoints = ['file:1']\nstorage.data-dir = 'file'\nlog.level = 'error'\n\
                [server]\naddr = 'localhost:2'\nadvertise-addr = 'file:3'\nlabels = { rack = 'file' }";
    let (config, _) = serve(text, "--pd=").expect("valid");
    config.check_required().expect("complete");
    assert_eq!(config.listen_addresses().expect("resolved").0.to_string(), "127.0.0.1:2");
    let flags = "--pd-endpoints a:1,b:1 --store dir -A 0.0.0.0:4 --advertise-addr= --status-addr [::1]:5 -L warning \
                 --advertise-status-addr c:6 --labels zone=z,host=h --label disk=ssd --capacity 1GB -f x.log";
    let expected = "pd.endpoints = ['a:1', 'b:1']\nstorage.data-dir = 'dir'\nraftstore.capacity = '1GiB'\n\
                    log = { level = 'warn', file.filename = 'x.log' }\n[server]\naddr = '0.0.0.0:4'\n\
                    status-addr = '[::1]:5'\nadvertise-status-addr = 'c:6'\nlabels = { zone = 'z', host = 'h', disk = 'ssd' }";
    assert_eq!(serve(text, flags).expect("valid").0, serve(expected, "").expect("valid").0);
    for (flags, expected) in [
        ("--labels zone", "name=value"),
        ("--labels a=1,a=2", "twice"),
        ("--capacity lots", "--capacity: invalid raftstore.capacity"),
        ("--addr host", "--addr: invalid server.addr"),
        ("-L loud", "--log-level: invalid log.level"),
    ] {
        assert_rejected(serve("", flags), expected);
    }
    assert_rejected(serve("storage.data-dir = 'd'", "--pd=").expect("valid").0.check_required(), "pd.endpoints");
}

#[test]
fn a_setting_that_works_differently_has_its_own_warning() {
    for (text, flags, expected) in [
        (
            "raft-engine.spill-dir = '/fast'",
            "-s /data",
            "line 1: raft-engine.spill-dir has no effect; only raft-engine.dir places",
        ),
        ("rocksdb.wal-dir = '/fast'", "", "rocksdb.wal-dir has no effect"),
        ("server.grpc-compression-type = 'deflate'", "", "nothing is compressed"),
        ("server.status-addr = ''", "", "cannot be disabled"),
        ("server.labels = { zone = 'a b' }", "", "zone = \"a b\" is not a valid label"),
        ("", "--labels zone-=a", "zone- = \"a\" is not a valid label"),
        ("", "--metrics-addr gateway:9091", "--metrics-addr has no effect"),
    ] {
        let messages = serve(text, flags).expect(expected).1.messages();
        assert_matches!(&messages[..], [message] if message.contains(expected), "{messages:?}");
    }
    let quiet = serve("raft-engine.dir = ''", "--labels $mode=a_b,k8s.io/zone=x-1.y").expect("valid");
    assert_eq!(quiet.1.messages(), Vec::<String>::new());
}

#[test]
fn the_sample_file_gives_the_defaults_and_the_info_shows_changes() {
    assert_eq!(restart(Config::sample().expect("TOML")).expect("valid"), Default::default());
    let info = load("storage.api-version = 2").expect("valid").0.info();
    let parameters = info["Parameters"].as_array().expect("a list");
    let changed: Vec<_> = parameters.iter().filter(|parameter| parameter.get("ValueInFile").is_some()).collect();
    assert_eq!(changed, [&serde_json::json!({ "Name": "storage.api-version", "DefaultValue": 1, "ValueInFile": 2 })]);
}

#[test]
fn directories_of_tikv_and_the_stock_pd_are_refused() {
    for (path, is_foreign) in [
        ("db/CURRENT", true),
        ("raft-engine/0000000000000001.raftlog", true),
        ("member/snap/db", true),
        ("member/wal", false),
        ("lost+found", false),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(dir.path().join(path)).expect("created");
        let refusal = refuse_foreign_data(dir.path()).err().map(|error| error.to_string());
        assert_eq!(refusal.is_some_and(|text| text.contains("\"Migrating from TiKV\"")), is_foreign, "{path}");
    }
}

#[test]
fn an_older_name_of_a_setting_applies() {
    let caches = "[rocksdb]\ndefaultcf.block-cache-size = '1GB'\nwritecf.block-cache-size = '512MB'\n\
                  lockcf.block-cache-size = '512MB'";
    for (older, present) in [
        ("server.snap-max-write-bytes-per-sec = '10MB'", "server.snap-io-max-bytes-per-sec = '10MB'"),
        ("raftstore.region-split-size = '64MB'", "coprocessor.region-split-size = '64MB'"),
        ("raftstore.region-max-size = '1GB'", "coprocessor.region-max-size = '1GB'"),
        ("log-rotation-size = '1GB'", "log.file.max-size = 1024"),
        (caches, "storage.block-cache.capacity = '2GB'"),
    ] {
        let ((config, notes), (expected, _)) = (restart(older).expect(older), restart(present).expect(present));
        assert_eq!((serde_json::json!(config), notes), (serde_json::json!(expected), Notes::default()), "{older}");
    }
    let (config, notes) = restart("log-rotation-size = '1GB'\nlog.file.max-size = 5").expect("valid");
    assert_eq!(serde_json::json!(config)["log.file.max-size"], 5);
    assert_eq!(notes.warnings, ["test.toml, line 1: log.file.max-size counts instead of log-rotation-size"]);
    for faulty in ["raftstore.region-max-size = 'large'", "raftstore.region-max-size = 1", "log-rotation-size = []"] {
        let (_, notes) = restart(faulty).expect("a restart skips it");
        assert_matches!(&notes.mistakes[..], [mistake] if mistake.contains(faulty.split(' ').next().unwrap_or_default()));
    }
}

#[test]
fn a_master_key_turns_redaction_on_unless_the_file_decides() {
    use base::redact::Mode;
    let key = "security.encryption.master-key = { type = 'file', path = 'key' }\n";
    assert_eq!(restart("").expect("valid").0.redact_info_log, Mode::Off);
    assert_eq!(restart(key).expect("valid").0.redact_info_log, Mode::On);
    let (config, _) = restart(format!("{key}security.redact-info-log = false")).expect("valid");
    let variable = ("BASALT_SECURITY__REDACT_INFO_LOG".to_owned(), "false".to_owned());
    assert!(config.redact_info_log == Mode::Off && config.security_variables().expect("valid").contains(&variable));
}
