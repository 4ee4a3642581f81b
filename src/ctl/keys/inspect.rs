//! `mvcc` and `locks`: show what transactions have stored. They resolve no lock.

use std::ffi::OsStr;

use anyhow::{Result, ensure};
use base::TimeStamp;
use proto::kvrpcpb::{LockInfo, MvccGetByKeyRequest, MvccInfo, Op, ScanLockRequest};
use serde_json::{Value, json};

use super::Keys;
use super::locks::{Wait, lock_of};
use super::session::{Cursor, Mode, Session, check_error};
use crate::ctl::console::note;
use crate::ctl::output::{display, table};

const PAGE_LOCKS: usize = 256;
const VERSION_COLUMNS: [&str; 6] = ["record", "type", "start ts", "commit ts", "time", "value"];
const LOCK_COLUMNS: [&str; 6] = ["key", "type", "start ts", "age", "ttl", "primary"];

/// Prints the lock of a key, its commits and rollbacks, newest first, and any value that belongs to none of them.
pub(super) async fn mvcc(keys: &Keys<'_>, argument: &OsStr) -> Result<()> {
    let (key, session) = (keys.parse_key(argument)?, session(keys).await?);
    let full_key = session.scope.full_key(&key);
    let response = session.send(&full_key, MvccGetByKeyRequest { key: full_key.clone(), context: None }).await?;
    check_error(response.error)?;
    let MvccInfo { lock, writes, mut values } = response.info.unwrap_or_default();
    if lock.is_none() && writes.is_empty() && values.is_empty() {
        let is_raw = super::exists(&session.other_mode(), &key).await;
        ensure!(!is_raw, "not found, but it exists as a raw key; `mvcc` shows only transactional keys");
        anyhow::bail!("not found");
    }
    let mut rows = Vec::new();
    let mut record = |name: &str, op: Op, start_ts: u64, commit_ts: Option<u64>, short_value: &[u8]| {
        let long = values.iter().position(|value| value.start_ts == start_ts).filter(|_| op == Op::Put);
        let value = long.map_or_else(|| short_value.to_vec(), |index| values.remove(index).value.to_vec());
        let time = time(commit_ts.unwrap_or(start_ts));
        let mut json = json!({ "type": op_name(op), "start_ts": start_ts, "time": time });
        if op == Op::Put {
            keys.set_value(&mut json, "value", &value);
        }
        if let Some(commit_ts) = commit_ts {
            json["commit_ts"] = commit_ts.into();
        }
        let value = if op == Op::Put { keys.console.value(&value) } else { String::new() };
        rows.push(vec![name.to_owned(), op_name(op), start_ts.to_string(), display(&json["commit_ts"]), time, value]);
        json
    };
    let lock = lock.map(|lock| {
        let mut json = record("lock", lock.r#type(), lock.start_ts, None, &lock.short_value);
        json["primary"] = keys.console.key(session.scope.user_key(&lock.primary)).into();
        json["ttl_ms"] = lock.ttl.into();
        json["for_update_ts"] = lock.for_update_ts.into();
        json["async_commit"] = lock.use_async_commit.into();
        json
    });
    let writes: Vec<Value> = writes
        .iter()
        .map(|write| record("write", write.r#type(), write.start_ts, Some(write.commit_ts), &write.short_value))
        .collect();
    let mut orphans = Vec::new();
    for orphan in values {
        let (start_ts, value) = (orphan.start_ts, keys.console.value(&orphan.value));
        rows.push(vec!["orphan".into(), String::new(), start_ts.to_string(), String::new(), time(start_ts), value]);
        let mut json = json!({ "start_ts": start_ts });
        keys.set_value(&mut json, "value", &orphan.value);
        orphans.push(json);
    }
    let mut text = table(&VERSION_COLUMNS, rows.into_iter());
    if let Some(lock) = &lock {
        text +=
            &format!("the lock's primary key is {}, and its TTL {} ms\n", display(&lock["primary"]), lock["ttl_ms"]);
    }
    let json = json!({ "key": keys.console.key(&key), "lock": lock, "writes": writes, "orphan_values": orphans });
    keys.console.result(&json, &text)
}

/// Prints the locks of the first `limit` locked keys in `[start, end)`.
pub(super) async fn locks(keys: &Keys<'_>, start: &OsStr, end: &OsStr, limit: u32) -> Result<()> {
    let ((start, end), session) = (keys.parse_range(start, end)?, session(keys).await?);
    let (mut cursor, mut found, limit) = (session.cursor(&start, &end), Vec::new(), limit as usize);
    // One more than the limit shows whether the list is complete.
    while found.len() <= limit {
        let wanted = (limit + 1 - found.len()).min(PAGE_LOCKS);
        let (page, region_end) = page(&session, &cursor, wanted as u32).await?;
        let next = page.get(wanted - 1..).and_then(<[_]>::last).map(|last| [&last.key[..], &[0]].concat());
        found.extend(page);
        if let Some(next) = next {
            (cursor.region_key, cursor.start) = (session.scope.region_key(&next), next.into());
        } else if !session.advance(&mut cursor, region_end) {
            break;
        }
    }
    let now_ms = TimeStamp(session.stores.timestamp().await?).millis();
    let key = |full_key: &[u8]| keys.console.key(session.scope.user_key(full_key));
    let mut list = Vec::new();
    for locked in found.iter().take(limit) {
        // A shared lock has one entry for each holder.
        let holders = Some(&locked.shared_lock_infos[..]).filter(|holders| !holders.is_empty());
        list.extend(holders.unwrap_or(std::slice::from_ref(locked)).iter().map(|lock| {
            json!({
                "key": key(&locked.key),
                "type": op_name(lock.lock_type()),
                "is_shared": holders.is_some(),
                "start_ts": lock.lock_version,
                "age_ms": now_ms.cast_signed() - TimeStamp(lock.lock_version).millis().cast_signed(),
                "ttl_ms": lock.lock_ttl,
                "primary": key(&lock.primary_lock),
                "for_update_ts": lock.lock_for_update_ts,
                "async_commit": lock.use_async_commit,
            })
        }));
    }
    let text = table(&LOCK_COLUMNS, list.iter().map(lock_row));
    keys.console.result(&list.into(), &text)?;
    if found.len() > limit {
        note("there are more locks; raise --limit, or give a later start key");
    }
    Ok(())
}

/// Only transactions have versions and locks, so both commands imply `--txn`.
async fn session(keys: &Keys<'_>) -> Result<Session> {
    let mut session = keys.args.client(keys.cluster).await?;
    session.scope.mode = Mode::Txn;
    Ok(session)
}

/// Returns the next locks of one region, and the region's end key.
async fn page(session: &Session, cursor: &Cursor, limit: u32) -> Result<(Vec<LockInfo>, bytes::Bytes)> {
    // This also finds a lock with a timestamp in the future.
    let (mut max_version, mut wait) = (u64::MAX, Wait::new(session.lock_wait));
    loop {
        let (start_key, end_key) = (cursor.start.clone(), cursor.end.clone());
        let request = ScanLockRequest { max_version, start_key, end_key, limit, context: None };
        let (response, region_end) = session.send_at(&cursor.region_key, request).await?;
        let Some(error) = response.error else { return Ok((response.locks, region_end)) };
        // A lock that is being written fails the scan. A busy region always has one, but not one below a fixed timestamp.
        lock_of(error)?;
        if max_version == u64::MAX {
            max_version = session.stores.timestamp().await?;
        }
        wait.pause("a lock is being written").await?;
    }
}

fn lock_row(lock: &Value) -> Vec<String> {
    let seconds = |name: &str| format!("{:.1} s", lock[name].as_f64().unwrap_or(0.0) / 1000.0);
    let kind = display(&lock["type"]) + if lock["is_shared"] == true { " (shared)" } else { "" };
    let (key, primary) = (display(&lock["key"]), display(&lock["primary"]));
    vec![key, kind, display(&lock["start_ts"]), seconds("age_ms"), seconds("ttl_ms"), primary]
}

fn op_name(op: Op) -> String {
    match op {
        Op::Del => "delete".to_owned(),
        Op::PessimisticLock => "pessimistic".to_owned(),
        Op::SharedLock | Op::SharedPessimisticLock => "shared".to_owned(),
        other => other.as_str_name().to_lowercase(),
    }
}

/// Formats the physical part of a timestamp, in UTC.
fn time(ts: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(TimeStamp(ts).millis().cast_signed());
    time.map(|time| format!("{time:.3}")).unwrap_or_default()
}
