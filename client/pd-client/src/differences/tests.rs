//! The stored form of a record, and its life through copies, splits and merges.

use proto::metapb::{Peer, Region};

use super::record::{Difference, ReplicaHash};
use super::storage::key_of;

const FROM_0_3_0: &str = r#"{"format":1,"region":7,"version":3,"conf_ver":5,"start_key":"6B","end_key":"","replicas":
    [{"store":1,"hash":"0a","keys":4},{"store":2,"hash":"0b","keys":5},{"store":3,"hash":"0a","keys":4}]}"#;
const WITH_CHOICE: &str = r#"{"format":1,"region":7,"version":3,"conf_ver":5,"start_key":"6B","end_key":"",
    "replicas":[{"store":1,"hash":"0a","keys":4},{"store":2,"hash":"0b","keys":5},{"store":3,"hash":"0a","keys":4}],
    "holders":[{"store":1,"hash":"0a","keys":4},{"store":2,"hash":"0b","keys":5},{"store":3,"hash":"0a","keys":4}],
    "chosen":"0b","preferred":null,"discarded":[3],"was_overruled":true,"is_remainder":false}"#;

/// Compares a range. Each letter is the data of a store, from store 1 on: `-` has no replica, and `?` is down.
fn compare(old: &[Difference], (start, end): (&'static str, &'static str), data: &str) -> Vec<Difference> {
    let replicas = || (1..).zip(data.chars()).filter(|(_, data)| *data != '-');
    let peers = replicas().map(|(store_id, _)| Peer { store_id, ..Peer::default() }).collect();
    let region = Region { id: 7, start_key: start.into(), end_key: end.into(), peers, ..Region::default() };
    let reached = replicas().filter(|(_, data)| *data != '?');
    let hashes = reached.map(|(store, data)| ReplicaHash { store, hash: data.into(), keys: 1 });
    Difference::successors(old, &region, hashes.collect())
}

fn after(history: &[&str]) -> Vec<Difference> {
    history.iter().fold(Vec::new(), |old, data| compare(&old, ("", ""), data))
}

#[test]
fn stored_records_are_read() {
    let mut found = Difference::decode(FROM_0_3_0.as_bytes()).expect("a difference");
    assert_eq!(key_of(&found), "/basalt/differences/7-3");
    assert_eq!(Difference::among(&found.compared_region(), found.replicas.clone()).as_ref(), Some(&found));
    assert_eq!(found.to_string(), "region 7 differs on store 2 (keys: 5) from most of its replicas (keys: 4)");
    found.choose("0b", 3, &[]);
    assert_eq!((found.trusted_stores(), found.kept_stores(), found.trusts_copies()), (vec![2], vec![1], false));
    assert_eq!(Difference::decode(WITH_CHOICE.as_bytes()), Some(found));
    assert_eq!(Difference::decode(FROM_0_3_0.replacen('1', "2", 1).as_bytes()), None);
}

#[test]
fn a_copy_has_no_vote() {
    let found = after(&["aab", "c-dd"]).remove(0);
    assert_eq!((found.trusted_stores(), found.odd_stores()), (vec![1], vec![3, 4]));
    assert!(found.advice().ends_with("--region 7 --from-store 1 --store 3`"));
    assert_eq!(after(&["aab", "c-?c", "--?dd"])[0].trusted_stores(), [4, 5]);
    assert_eq!(after(&["ab", "aba"])[0].good(), None);
}

#[test]
fn no_version_is_trusted_once_the_majority_disagrees() {
    let found = after(&["aab", "cdd"]).remove(0);
    assert_eq!(found.kept_stores(), [1, 2, 3]);
    assert!(found.to_string().ends_with("with no majority"));
    assert_eq!(found.advice().matches("--from-store").count(), 2);
}

#[test]
fn only_a_choice_ends_a_record() {
    assert!(after(&["aab", "ccc"])[0].advice().contains("to close the finding"));
    assert!(after(&["aab", "--cc"])[0].to_string().ends_with("may be wrong"));
    let mut found = after(&["aab"]);
    found[0].prefer("b");
    assert_eq!((found[0].kept_stores(), found[0].odd_stores()), (vec![1, 2], vec![3]));
    found[0].choose("a", 3, &[]);
    for (data, records) in [("ccd", 1), ("cc?", 1), ("ccc?", 1), ("--c", 1), ("ccc", 0), ("cc-c", 0)] {
        assert_eq!(compare(&found, ("", ""), data).len(), records, "{data}");
    }
}

#[test]
fn a_split_narrows_a_record_but_never_ends_it() {
    for (left, right, expected) in [("ccd", "eee", (1, 0)), ("ccc", "eef", (0, 1)), ("ccc", "eee", (0, 1))] {
        let mut rest = compare(&after(&["aab"]), ("", "m"), left);
        let of_left = rest.split_off(1);
        assert_eq!(rest[0].range(), ("m".into(), "".into()));
        assert_eq!((of_left.len(), compare(&rest, ("m", ""), right).len()), expected, "{left} {right}");
    }
}

#[test]
fn merged_findings_have_no_majority() {
    let old = [compare(&[], ("", "m"), "aab"), compare(&[], ("m", ""), "cdd")].concat();
    assert_eq!(compare(&old, ("", ""), "efg")[0].kept_stores(), [1, 2, 3]);
}
