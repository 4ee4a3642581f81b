//! The older names of settings, which TiKV and PD still take in their files.

use anyhow::{Context as _, Result};
use toml::Value;

use super::load::Setting;
use super::values::{to_boolean, to_size};
use super::{Notes, Role};

/// Makes the value of the present key from that of an older one.
type Convert = fn(&Value) -> Result<Value>;

/// Each older name with its role and its present key.
pub(crate) const OLDER_NAMES: [(Role, &str, &str, Convert); 9] = [
    (Role::Node, "log-rotation-size", "log.file.max-size", mebibytes),
    (Role::Node, "raftstore.region-max-size", "coprocessor.region-max-size", same),
    (Role::Node, "raftstore.region-split-size", "coprocessor.region-split-size", same),
    (Role::Node, "server.snap-max-write-bytes-per-sec", "server.snap-io-max-bytes-per-sec", same),
    (Role::Pd, "schedule.disable-location-replacement", "schedule.enable-location-replacement", opposite),
    (Role::Pd, "schedule.disable-make-up-replica", "schedule.enable-make-up-replica", opposite),
    (Role::Pd, "schedule.disable-remove-down-replica", "schedule.enable-remove-down-replica", opposite),
    (Role::Pd, "schedule.disable-remove-extra-replica", "schedule.enable-remove-extra-replica", opposite),
    (Role::Pd, "schedule.disable-replace-offline-replica", "schedule.enable-replace-offline-replica", opposite),
];

/// The caches of the column families, whose sum is the one cache if a file sizes all three.
pub(crate) const CACHE_PARTS: [&str; 3] =
    ["rocksdb.defaultcf.block-cache-size", "rocksdb.writecf.block-cache-size", "rocksdb.lockcf.block-cache-size"];
pub(crate) const CACHE: &str = "storage.block-cache.capacity";

/// Gives a file's `entries` their present names. A present name in the same file counts instead.
pub(super) fn rename(role: Role, entries: &mut Vec<Setting>, notes: &mut Notes) {
    for (_, older, present, convert) in OLDER_NAMES.into_iter().filter(|name| name.0 == role) {
        replace(entries, &[older], present, |parts| convert(&parts[0].value), notes);
    }
    if role == Role::Node {
        let add = |sum: u64, part: &Setting| to_size(&part.value).map(|bytes| sum.saturating_add(bytes));
        let sum = |parts: &[Setting]| parts.iter().try_fold(0, add).map(|bytes| Value::from(format!("{bytes}B")));
        replace(entries, &CACHE_PARTS, CACHE, sum, notes);
    }
}

/// Replaces the entries of the `older` keys by one of `present`, if all of them are there.
fn replace(
    entries: &mut Vec<Setting>,
    older: &[&str],
    present: &str,
    convert: impl Fn(&[Setting]) -> Result<Value>,
    notes: &mut Notes,
) {
    let has = |key: &str| entries.iter().any(|entry| entry.key == key);
    if !older.iter().all(|key| has(key)) {
        return;
    }
    let (is_overridden, names) = (has(present), older.join(", "));
    let parts: Vec<Setting> = entries.extract_if(.., |entry| older.contains(&entry.key.as_str())).collect();
    let place = &parts[0].place;
    match convert(&parts).with_context(|| format!("{place}: invalid {names}")) {
        _ if is_overridden => notes.warnings.push(format!("{place}: {present} counts instead of {names}")),
        Ok(value) => entries.push(Setting::renamed(&format!("{place} ({names})"), present, value)),
        Err(error) => notes.mistakes.push(format!("{error:#}")),
    }
}

fn same(value: &Value) -> Result<Value> {
    Ok(value.clone())
}

fn mebibytes(value: &Value) -> Result<Value> {
    Ok(Value::Integer(to_size(value)?.div_ceil(1 << 20).cast_signed()))
}

fn opposite(value: &Value) -> Result<Value> {
    Ok(Value::Boolean(!to_boolean(value)?))
}
