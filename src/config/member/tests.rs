//! Tests of a PD member's file and flags.

use std::assert_matches;

use clap::Parser as _;

use super::*;
use crate::cli::{Cli, Command};
use crate::config::tests::assert_rejected;

fn load(text: &str, flags: &str) -> Result<(MemberConfig, Notes)> {
    let cli = Cli::try_parse_from(["basalt", "pd"].into_iter().chain(flags.split_whitespace()))?;
    let Command::Pd(args) = cli.command else { unreachable!("the subcommand is pd") };
    let mut loader = Loader::new(Role::Pd);
    loader.merge_toml(text)?;
    let (config, notes) = MemberConfig::with_flags(loader, &args)?;
    notes.refuse_mistakes()?;
    Ok((config, notes))
}

/// Returns the listen addresses, the advertised URL, the initial members and the URLs to join.
fn urls(text: &str, flags: &str) -> String {
    let server = load(text, flags).expect(flags).0.server;
    let listen: Vec<String> = [server.listen].iter().chain(&server.also_listen).map(ToString::to_string).collect();
    let members: Vec<String> = server.initial_cluster.iter().map(|(name, url)| format!("{name}={url}")).collect();
    [listen.join(","), server.advertise_url.unwrap_or_default(), members.join(","), server.join.join(",")].join("|")
}

#[test]
fn client_and_peer_urls_become_ports_and_one_advertised_url() {
    for (text, flags, expected) in [
        ("", "", "127.0.0.1:2379|||"),
        ("", "--addr 127.0.0.1:1 --initial-cluster pd=a:1", "127.0.0.1:1||pd=a:1|"),
        ("client-urls = 'http://127.0.0.1:1/,http://[::1]:1'\njoin = 'a:1,b:1'", "", "127.0.0.1:1,[::1]:1|||a:1,b:1"),
        (
            "advertise-client-urls = 'http://file:1'",
            "--advertise-url=x:1 --advertise-client-urls=y:1",
            "127.0.0.1:2379|y:1||",
        ),
        (
            "name = 'a'",
            "--client-urls=http://0.0.0.0:1 --peer-urls=http://0.0.0.0:2 --advertise-peer-urls=http://a:2 \
             --initial-cluster=a=http://a:2,b=http://b:2,b=http://b:3,c=http://c:2",
            "0.0.0.0:1,0.0.0.0:2|a:1|a=http://a:2,b=http://b:2,c=http://c:2|",
        ),
        (
            "",
            "--advertise-peer-urls a:2 --join http://a:2,http://b:2",
            "127.0.0.1:2379,127.0.0.1:2380|127.0.0.1:2379||http://b:2",
        ),
    ] {
        assert_eq!(urls(text, flags), expected);
    }
}

#[test]
fn faulty_and_unsupported_settings_are_refused() {
    for (text, flags, expected) in [
        ("initial-cluster = 'pd=a:1'", "--join b:1", "exclude each other"),
        ("", "--initial-cluster a:1", "name=http://host:port"),
        ("", "--peer-urls 127.0.0.1:2 --initial-cluster pd=127.0.0.1:3", "advertise-peer-urls"),
        ("", "--peer-urls 127.0.0.1:2 --join 127.0.0.1:2", "only this member"),
        ("", "--client-urls https://127.0.0.1:1", "needs certificates"),
        ("\nclient-urls = '2379'", "", "line 2: invalid client-urls"),
        ("[replication]\nmax-replicas = 0", "", "line 2: invalid replication.max-replicas"),
        ("[replication]\nmax_replicas = 5", "", "`replication.max-replicas`?"),
        ("[schedule]\nmax-replicas = 5", "", "`replication.max-replicas`?"),
        ("[schedule]\nmax-store-down-time = 30", "", "the default is \"30m0s\""),
        ("[replication]\nisolation-level = 'zone'", "", "one of replication.location-labels"),
        ("[replication-mode]\nreplication-mode = 'dr-auto-sync'", "", "only \"majority\""),
        ("force-new-cluster = true", "", "--force-new-cluster"),
        ("[security]\ncacert_path = 'a'", "", "never ignored"),
        ("[security.encryption]\ndata-encryption-method = 'aes128-ctr'", "", "needs security.encryption.master-key"),
        ("[storage]\napi-version = 2", "", "unknown key `storage.api-version`"),
    ] {
        assert_rejected(load(text, flags), expected);
    }
}

#[test]
fn a_file_of_pd_sets_the_member_and_the_new_cluster() {
    let text = "name = 'file'\ndata-dir = 'file'\nlease = 3\nquota-backend-bytes = '1GiB'\nforce-new-cluster = false\n\
                [security]\ncacert-path = 'ca'\ncert-path = 'file'\n[log]\nlevel = 'debug'\n\
                [schedule]\nleader-schedule-limit = 9\nwitness-schedule-limit = 5\nhot-regions-reserved-days = 0\n\
                hot-regions-write-interval = '10m'\n[[schedule.schedulers]]\ntype = 'label'\n\
                [replication]\nlocation-labels = ['dc']\nenable-placement-rules = true\n[dashboard]\ninternal-proxy = true";
    let (config, notes) = load(text, "--name flag --cert flag").expect("valid");
    let server = &config.server;
    assert_eq!(
        (server.name.as_str(), server.data_dir.to_str(), server.quota_backend_bytes),
        ("flag", Some("file"), 1 << 30)
    );
    assert_eq!(json!(server.initial_settings), json!([["location-labels", ["dc"]], ["leader-schedule-limit", 9]]));
    assert_eq!(notes.ignored, ["dashboard.internal-proxy", "lease", "schedule.schedulers"]);
    assert_matches!(&notes.warnings[..], [warning] if warning.contains("witness-schedule-limit has no effect"),
        "{notes:?}");

    let (_layer, log) = LogFilter::new(tracing_subscriber::EnvFilter::new("info"));
    let process = config.process(log);
    process.set_log_level(&json!("warn")).expect("a level");
    assert!(process.set_log_level(&json!("loud")).is_err());
    let document = process.document();
    let shown = [&document["log"]["level"], &document["security"]["cacert-path"], &document["security"]["cert-path"]];
    assert_eq!(shown, ["warn", "ca", "flag"]);
}

#[test]
fn an_older_name_of_a_scheduling_setting_applies() {
    let (config, notes) = load("schedule.disable-remove-extra-replica = true", "").expect("valid");
    assert_eq!(config.server.initial_settings, [("enable-remove-extra-replica".to_owned(), json!(false))]);
    assert_eq!(notes, Notes::default());
}
