//! Tenants with the stock client-go. `make interop` builds `tests/interop/client-go/tenants`, and runs these tests.

use std::process::Command;

use super::site::Site;

#[test]
#[ignore = "needs Go: make interop"]
fn two_tenants_run_a_bank_each_and_cannot_reach_the_other() {
    run_tenants("tenants");
}

#[test]
#[ignore = "needs Go: make interop"]
fn so_do_tenants_with_the_newest_client() {
    run_tenants("newest/tenants");
}

fn run_tenants(program: &str) {
    let programs = std::env::var("BASALT_CLIENT_GO").expect("BASALT_CLIENT_GO must be set; run `make interop`");
    let site = Site::start("enforce", 2, 1, 3);
    site.administer(&[
        "keyspace create north",
        "keyspace create south",
        "auth role grant north readwrite --keyspace north",
        "auth role grant south readwrite --keyspace south",
        "auth role grant audits read --keyspace north",
        "auth user add north north",
        "auth user add south south",
        "auth user add auditor audits",
    ]);
    site.cluster.replicate(3);
    let run_all = |runs: [(&str, &str, &str); 3]| {
        let children = runs.map(|(user, action, keyspace)| {
            let (mut command, files) = (Command::new(format!("{programs}/{program}")), site.files(user));
            command.args([&site.cluster.pd, action, keyspace]).args([files.ca, files.cert, files.key]);
            command.spawn().expect("the program starts")
        });
        for (run, mut child) in runs.iter().zip(children) {
            assert!(child.wait().expect("the program exits").success(), "{run:?} failed; see its output");
        }
    };
    run_all([("north", "open", "north"), ("south", "open", "south"), ("auditor", "refused", "south")]);
    // The banks leave locks behind, which the audits resolve.
    run_all([("north", "bank", "north"), ("south", "bank", "south"), ("auditor", "audit", "north")]);
    let logs = (0..3).map(|node| site.cluster.node_log(node)).collect::<String>() + &site.pd_log();
    let is_unexpected = |line: &&str| line.contains("refused a call") && !line.contains("user=\"auditor\"");
    assert_eq!(logs.lines().find(is_unexpected), None, "a client's background calls need no further role");
    run_all([("north", "refused", "south"), ("south", "refused", "north"), ("auditor", "audit", "north")]);
    run_all([("north", "audit", "north"), ("south", "audit", "south"), ("auditor", "read-only", "north")]);
}
