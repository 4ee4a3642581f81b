//! Region bounds: those of keyspaces under API V2, and those that operators ask for.

use basalt_wire::fleet::{Fleet, Plan};
use basalt_wire::process::wait_for;
use base::codec::memcomparable;
use serde_json::json;

fn start(config: &str) -> Fleet {
    Fleet::start(Plan { nodes: 1, config: config.into(), ..Plan::default() })
}

fn hex(key: &[u8]) -> String {
    key.iter().map(|byte| format!("{byte:02X}")).collect()
}

fn region_at(fleet: &Fleet, bound: &[u8]) -> Option<u64> {
    fleet.regions().iter().find(|region| region["start_key"] == hex(bound)).and_then(|region| region["id"].as_u64())
}

#[test]
fn api_v2_is_split_at_the_bounds_of_every_keyspace() {
    let fleet = start("[storage]\napi-version = 2\n");
    let is_split = |id| base::keyspace::bounds(id).iter().all(|bound| region_at(&fleet, bound).is_some());
    wait_for("the bounds of the default keyspace", || is_split(0));
    for id in 1..=20 {
        fleet.post("/pd/api/v2/keyspaces", &json!({ "name": format!("k{id}") }));
        assert!(is_split(id), "keyspace {id} has its bounds when its creation returns");
    }
    let [source, target, ..] = base::keyspace::bounds(0).map(|bound| region_at(&fleet, &bound));
    let merge = json!({ "name": "merge-region", "source_region_id": source, "target_region_id": target });
    let error = fleet.send("POST", "/pd/api/v1/operators", &merge).expect_err("the merge is refused");
    assert!(error.contains("keyspace bound"), "{error}");

    let region = region_at(&fleet, &memcomparable(b"x\0\0\0"));
    let keys = [hex(b"x\0\0\0plain"), hex(&[&memcomparable(b"x\0\0\0versioned")[..], &[0xF0; 8]].concat())];
    let split = json!({ "name": "split-region", "region_id": region, "policy": "usekey", "keys": keys });
    fleet.post("/pd/api/v1/operators", &split);
    for key in [&b"x\0\0\0plain"[..], b"x\0\0\0versioned"] {
        wait_for("an encoded bound", || region_at(&fleet, &memcomparable(key)).is_some());
    }
}

#[test]
fn api_v1_has_no_keyspace_bounds_and_ctl_split_encodes_its_key() {
    let fleet = start("");
    fleet.post("/pd/api/v2/keyspaces", &json!({ "name": "unused" }));
    fleet.ctl(&["split", "m"]);
    wait_for("an encoded bound", || region_at(&fleet, &memcomparable(b"m")).is_some());
    wait_for("exactly two regions", || fleet.regions().len() == 2);
}
