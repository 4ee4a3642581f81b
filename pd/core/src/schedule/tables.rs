//! Finds the TiDB table of a region, for `enable-cross-table-merge`.

use super::config::ScheduleConfig;
use crate::region_tree::Region;
use base::codec::decode_memcomparable;

/// Returns whether the settings allow the merge of two regions, given the tables in which they start.
pub(super) fn may_merge(config: &ScheduleConfig, region: &Region, other: &Region) -> bool {
    config.enable_cross_table_merge
        || config.key_type != "table"
        || table_prefix(&region.meta.start_key) == table_prefix(&other.meta.start_key)
}

/// Returns the keyspace prefix, if there is one, followed by `t` and the table's id.
fn table_prefix(bound: &[u8]) -> Option<Vec<u8>> {
    let (key, _) = decode_memcomparable(bound).ok()?;
    let start = if key.first() == Some(&b'x') { 4 } else { 0 };
    key.get(..start + 9).filter(|prefix| prefix[start] == b't').map(<[u8]>::to_vec)
}

#[cfg(test)]
mod tests {
    use super::super::merge::{Splits, check};
    use super::super::testing::{NOW, TestCluster, heartbeat, voter};
    use base::codec::memcomparable;
    use serde_json::json;

    fn merges(starts: [&[u8]; 2], is_cross_table: bool, key_type: &str) -> bool {
        let mut env = TestCluster::new(3);
        let settings = [
            ("split-merge-interval", json!("0s")),
            ("enable-cross-table-merge", json!(is_cross_table)),
            ("key-type", json!(key_type)),
        ];
        settings.iter().for_each(|(name, value)| env.config.set(name, value).expect(name));
        let bounds = [memcomparable(starts[0]), memcomparable(starts[1]), Vec::new()];
        for (id, range) in (1..).zip(bounds.windows(2)) {
            let mut report = heartbeat(id, ("", ""), 1, &[1, 2, 3].map(voter));
            let meta = report.region.as_mut().expect("a region");
            (meta.start_key, meta.end_key) = (range[0].clone().into(), range[1].clone().into());
            env.report(report);
        }
        check(&env.context(), env.region_tree.by_id(1).expect("a region"), &Splits::new(NOW)).is_some()
    }

    #[test]
    fn tables_stay_apart_only_if_asked_and_with_table_keys() {
        for keyspace in [&b""[..], b"x\0\0\x07"] {
            let key = |rest: &[u8]| [keyspace, b"t\x80\0\0\0\0\0\0", rest].concat();
            let (table, rows, next) = (key(b"\x05"), key(b"\x05_r"), key(b"\x06"));
            assert!(merges([&table, &rows], false, "table") && merges([&rows, &next], true, "table"));
            assert!(!merges([&rows, &next], false, "table") && !merges([b"m", &table], false, "table"));
            assert!(merges([&rows, &next], false, "txn") && merges([&rows, &next], false, "raw"));
        }
    }
}
