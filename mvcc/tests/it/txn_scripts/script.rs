//! The script commands. Each builds the request that a client would send.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::command::{self, Flashback, StartTsSearch};
use mvcc::txn::{
    LockFilter, LockScan, PessimisticLocks, Plan, Planned, ReadOptions, Reader, Scan, ScanRequest, Sweep, TimeStamp,
    TxnError, TxnStatusCache, WriteKind, WriteRecord, get, key,
};
use mvcc::{Cf, Modify};
use proto::kvrpcpb as kv;
use proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};

use super::render;
use crate::raw_support::View;
use crate::txn_support::Region;

#[derive(Default)]
pub(crate) struct World {
    region: Region,
    status_cache: TxnStatusCache,
    /// The plans of prewrites with the `hold` flag. The `applied` command applies them.
    unapplied: Vec<Plan>,
}

/// A [`World`] whose pessimistic locks stay in memory.
pub(crate) struct InMemory(World);

impl Default for InMemory {
    fn default() -> InMemory {
        let mut world = World::default();
        world.region.memory_quota = 1 << 20;
        InMemory(world)
    }
}

impl script_runner::World for InMemory {
    fn command(&mut self, line: &str, out: &mut String) {
        self.0.command(line, out);
    }
}

/// A parsed command line: `name a b key=value flag`.
struct Args<'a> {
    positional: Vec<&'a str>,
    named: BTreeMap<&'a str, &'a str>,
}

const FLAGS: [&str; 19] = [
    "async",
    "one_pc",
    "retry",
    "hold",
    "values",
    "existence",
    "force",
    "if_exists",
    "rollback_if_not_exist",
    "force_sync",
    "resolving_pessimistic",
    "verify_primary",
    "rc",
    "rc_check",
    "reverse",
    "keys_only",
    "replica",
    "rolled_back",
    "completed",
];

impl<'a> Args<'a> {
    fn parse(line: &'a str) -> Args<'a> {
        let mut args = Args { positional: Vec::new(), named: BTreeMap::new() };
        for word in line.split_whitespace() {
            match word.split_once('=') {
                Some((name, value)) => drop(args.named.insert(name, value)),
                None if FLAGS.contains(&word) => drop(args.named.insert(word, "")),
                None => args.positional.push(word),
            }
        }
        args
    }

    fn has(&self, name: &str) -> bool {
        self.named.contains_key(name)
    }

    fn ts(&self, name: &str) -> u64 {
        self.named.get(name).map_or(0, |value| ts(value))
    }

    fn list(&self, name: &str) -> Vec<&'a str> {
        self.named.get(name).map_or(Vec::new(), |value| value.split(',').collect())
    }

    fn keys(&self) -> Vec<Bytes> {
        self.positional[1..].iter().map(|key| bytes(key)).collect()
    }

    fn key(&self) -> Bytes {
        bytes(self.positional[1])
    }

    /// A missing bound is unbounded.
    fn range(&self) -> (Bytes, Bytes) {
        let bound = |at: usize| self.positional.get(at).map(|key| bytes(key)).unwrap_or_default();
        (bound(1), bound(2))
    }

    fn context(&self) -> Option<kv::Context> {
        let numbers = |name| self.list(name).into_iter().map(ts).collect();
        let mut context = kv::Context {
            is_retry_request: self.has("retry"),
            resolved_locks: numbers("resolved"),
            committed_locks: numbers("committed"),
            replica_read: self.has("replica"),
            txn_source: self.ts("source"),
            ..Default::default()
        };
        if self.has("rc") {
            context.set_isolation_level(kv::IsolationLevel::Rc);
        }
        if self.has("rc_check") {
            context.set_isolation_level(kv::IsolationLevel::RcCheckTs);
        }
        Some(context)
    }
}

fn ts(word: &str) -> u64 {
    if word == "max" {
        return u64::MAX;
    }
    match word.split_once("ms") {
        Some((millis, rest)) => {
            let logical = rest.strip_prefix('+').map_or(0, |rest| rest.parse().expect("a number"));
            TimeStamp::from_millis(millis.parse().expect("milliseconds")).0 + logical
        }
        None => word.parse().expect("a timestamp"),
    }
}

fn bytes(word: &str) -> Bytes {
    match word.split_once('*') {
        Some((letter, times)) => letter.repeat(times.parse().expect("a number")).into(),
        None => Bytes::copy_from_slice(word.as_bytes()),
    }
}

fn assertion_level(args: &Args<'_>) -> kv::AssertionLevel {
    match args.named.get("level") {
        None => kv::AssertionLevel::Off,
        Some(&"fast") => kv::AssertionLevel::Fast,
        Some(_) => kv::AssertionLevel::Strict,
    }
}

fn mutation(word: &str) -> kv::Mutation {
    let mut parts: Vec<&str> = word.split(':').collect();
    let mut out = kv::Mutation::default();
    match parts.last() {
        Some(&"exist") => out.set_assertion(kv::Assertion::Exist),
        Some(&"not_exist") => out.set_assertion(kv::Assertion::NotExist),
        _ => {}
    }
    if out.assertion() != kv::Assertion::None {
        parts.pop();
    }
    out.set_op(match parts[0] {
        "put" => kv::Op::Put,
        "insert" => kv::Op::Insert,
        "del" => kv::Op::Del,
        "lock" => kv::Op::Lock,
        "check" => kv::Op::CheckNotExists,
        // A kind from a future protocol version.
        "unknown" => return kv::Mutation { op: 99, key: bytes(parts[1]), ..out },
        other => panic!("unknown mutation {other}"),
    });
    out.key = bytes(parts[1]);
    out.value = parts.get(2).map(|value| bytes(value)).unwrap_or_default();
    out
}

type CommandResult<T> = Result<Planned<T>, TxnError>;

impl script_runner::World for World {
    fn command(&mut self, line: &str, out: &mut String) {
        let args = &Args::parse(line);
        match args.positional[0] {
            "prewrite" => self.prewrite(args, out),
            // `memory` enables in-memory pessimistic locks, and `new_leader` loses them.
            "memory" => self.region.memory_quota = 1 << 20,
            "new_leader" => self.region.pessimistic_locks = PessimisticLocks::default(),
            "applied" => self.unapplied.drain(..).for_each(|plan| self.region.apply(&plan)),
            "commit" => self.run(
                out,
                |reader| command::commit(reader, &commit(args)),
                |response| format!("committed at {}", render::ts(response.commit_version)),
            ),
            "rollback" => {
                let request =
                    kv::BatchRollbackRequest { start_version: args.ts("ts"), keys: args.keys(), ..Default::default() };
                self.region.lock_table.update_max_ts(TimeStamp(request.start_version));
                self.run(out, |reader| command::batch_rollback(reader, &request), |_| "rolled back".into());
            }
            "cleanup" => {
                let request = kv::CleanupRequest {
                    key: args.key(),
                    start_version: args.ts("ts"),
                    current_ts: args.ts("now"),
                    ..Default::default()
                };
                self.region.lock_table.update_max_ts(TimeStamp(request.start_version));
                self.run(
                    out,
                    |reader| command::cleanup(reader, &request),
                    |response| match response.commit_version {
                        0 => "rolled back".into(),
                        ts => format!("committed at {}", render::ts(ts)),
                    },
                );
            }
            "lock" => self.pessimistic_lock(args, out),
            "unlock" => self.unlock(args, out),
            "heartbeat" => {
                let request = kv::TxnHeartBeatRequest {
                    primary_lock: args.key(),
                    start_version: args.ts("ts"),
                    advise_lock_ttl: args.ts("ttl"),
                    min_commit_ts: args.ts("min_commit"),
                    ..Default::default()
                };
                self.run(
                    out,
                    |reader| command::heart_beat(reader, &request),
                    |response| format!("ttl {}", response.lock_ttl),
                );
            }
            "flush" => {
                let mutations: Vec<kv::Mutation> = args.positional[1..].iter().map(|word| mutation(word)).collect();
                let mut request = kv::FlushRequest {
                    primary_key: args.named.get("primary").map_or_else(|| mutations[0].key.clone(), |key| bytes(key)),
                    mutations,
                    start_ts: args.ts("ts"),
                    generation: args.ts("generation"),
                    lock_ttl: 3000,
                    ..Default::default()
                };
                request.set_assertion_level(assertion_level(args));
                self.run(
                    out,
                    |reader| command::flush(reader, &request),
                    |response| match response.errors.is_empty() {
                        true => "ok".into(),
                        false => response.errors.iter().map(render::key_error).collect::<Vec<_>>().join("\n"),
                    },
                );
            }
            "buffered" => {
                for key in args.keys() {
                    let ts = TimeStamp(args.ts("ts"));
                    let found = self.region.run(None, |reader| Ok(command::buffer_get(reader, &key, ts)?));
                    match found.expect("readable") {
                        Some(value) => print(out, &format!("{}={}", render::text(&key), render::text(&value))),
                        None => print(out, &format!("{} is not buffered", render::text(&key))),
                    }
                }
            }
            "status" => self.status(args, out),
            "secondaries" => {
                let request = kv::CheckSecondaryLocksRequest {
                    keys: args.keys(),
                    start_version: args.ts("ts"),
                    ..Default::default()
                };
                self.region.lock_table.update_max_ts(TimeStamp(request.start_version));
                self.run(
                    out,
                    |reader| command::check_secondary_locks(reader, &request),
                    |response| {
                        let locks: Vec<_> =
                            response.locks.iter().map(|info| format!("locked {}", render::lock_info(info))).collect();
                        match (locks.is_empty(), response.commit_ts) {
                            (false, 0) => locks.join("\n"),
                            (true, 0) => "rolled back".into(),
                            (_, ts) => format!("committed at {}", render::ts(ts)),
                        }
                    },
                );
            }
            "resolve" => self.resolve(args, out),
            "delete_range" => {
                let end = args.positional.get(2).map(|end| bytes(end)).unwrap_or_default();
                let request = kv::DeleteRangeRequest { start_key: args.key(), end_key: end, ..Default::default() };
                self.region.apply(&Plan { changes: command::delete_range(&request), ..Plan::default() });
            }
            // `prepare_flashback from to` and `flashback from to`. The bounds are optional.
            "prepare_flashback" => {
                let (start_key, end_key) = args.range();
                let request = kv::PrepareFlashbackToVersionRequest {
                    start_key,
                    end_key,
                    start_ts: args.ts("ts"),
                    version: args.ts("version"),
                    ..Default::default()
                };
                self.flash_back(Flashback::prepare(&request), out);
            }
            "flashback" => {
                let (start_key, end_key) = args.range();
                let request = kv::FlashbackToVersionRequest {
                    start_key,
                    end_key,
                    start_ts: args.ts("ts"),
                    commit_ts: args.ts("at"),
                    version: args.ts("version"),
                    ..Default::default()
                };
                self.flash_back(Flashback::to_version(&request), out);
            }
            "record" => self.record(args),
            "delete_value" => {
                let stored_key = key::versioned(&key::encode(&args.key()), TimeStamp(args.ts("ts")));
                self.region.change(&[Modify::Delete { cf: Cf::Default, key: stored_key }]);
            }
            "gc" => self.gc(args, out),
            "raw" => {
                let cf = Cf::from_name(args.positional[1]).expect("a CF name");
                let value = bytes(args.named.get("value").expect("a value"));
                self.region.change(&[Modify::Put { cf, key: bytes(args.positional[2]), value }]);
            }
            // Writes a raw key that sorts right after the key's record at timestamp 20.
            "raw_between" => {
                let stored_key = key::versioned(&key::encode(&args.key()), TimeStamp(20));
                let value = bytes(args.named.get("value").expect("a value"));
                self.region.change(&[Modify::Put {
                    cf: Cf::Write,
                    key: [&stored_key[..], b"!"].concat().into(),
                    value,
                }]);
            }
            "show_raw" => self.show_raw(out),
            // `BroadcastTxnStatus`.
            "broadcast" => self.status_cache.update(&kv::TxnStatus {
                start_ts: args.ts("ts"),
                min_commit_ts: args.ts("min_commit"),
                commit_ts: args.ts("at"),
                rolled_back: args.has("rolled_back"),
                is_completed: args.has("completed"),
            }),
            "read_at" => self.region.lock_table.update_max_ts(TimeStamp(ts(args.positional[1]))),
            "get" => self.get(args, out),
            "scan" => self.scan(args, out),
            "scan_lock" => self.scan_lock(args, out),
            "by_key" => {
                let found = self.region.run(None, |reader| Ok(command::mvcc_by_key(reader, &args.key())?));
                let info = found.expect("readable");
                render::info(&info).iter().for_each(|line| print(out, line));
            }
            "by_start_ts" => {
                let view = self.region.view();
                let mut search = StartTsSearch::new(TimeStamp(ts(args.positional[1])), b"", b"");
                search.include_pessimistic_locks(&self.region.pessimistic_locks).expect("valid keys");
                while search.step(&view, 1).expect("readable") == Step::More {}
                match search.into_key() {
                    Some(key) => print(out, &render::text(&key)),
                    None => print(out, "no key"),
                }
            }
            "show" => self.show(args.positional[1], out),
            other => panic!("unknown command {other}"),
        }
    }
}

impl World {
    fn run<T>(
        &mut self,
        out: &mut String,
        work: impl Fn(&Reader<'_, View>) -> CommandResult<T>,
        describe: impl Fn(T) -> String,
    ) {
        match self.region.run(None, work) {
            Ok(Planned { plan, response }) => {
                let wait = self.tso_wait();
                self.region.apply(&plan);
                print(out, &(describe(response) + &wait));
            }
            Err(error) => print(out, &render::key_error(&error.key_error())),
        }
    }

    /// Describes the timestamp that the last command must wait for.
    fn tso_wait(&self) -> String {
        match self.region.overwritten_commit_ts.get() {
            TimeStamp::ZERO => String::new(),
            ts => format!(", once {} is allocated", render::ts(ts.0)),
        }
    }

    fn options(&self, args: &Args<'_>) -> ReadOptions {
        let context = args.context().unwrap_or_default();
        ReadOptions {
            status_cache: Some(Arc::new(self.status_cache.clone())),
            ..ReadOptions::from_context(&context, args.ts("ts"))
        }
    }

    fn prewrite(&mut self, args: &Args<'_>, out: &mut String) {
        let mutations: Vec<kv::Mutation> = args.positional[1..].iter().map(|word| mutation(word)).collect();
        let actions = args.list("actions").into_iter().map(|action| match action {
            "skip" => PessimisticAction::SkipPessimisticCheck as i32,
            "lock" => PessimisticAction::DoPessimisticCheck as i32,
            "constraint" => PessimisticAction::DoConstraintCheck as i32,
            other => panic!("unknown action {other}"),
        });
        let expected = args
            .list("expect")
            .into_iter()
            .enumerate()
            .map(|(i, at)| ForUpdateTsConstraint { index: i as u32, expected_for_update_ts: ts(at) });
        let primary = args.named.get("primary").map_or_else(|| mutations[0].key.clone(), |key| bytes(key));
        let ttl = if args.has("ttl") { args.ts("ttl") } else { 3000 };
        let mut request = kv::PrewriteRequest {
            context: args.context(),
            primary_lock: primary,
            start_version: args.ts("ts"),
            lock_ttl: ttl,
            pessimistic_actions: actions.collect(),
            txn_size: args.ts("size"),
            for_update_ts: args.ts("for_update"),
            min_commit_ts: args.ts("min_commit"),
            max_commit_ts: args.ts("max_commit"),
            use_async_commit: args.has("async"),
            secondaries: args.list("secondaries").into_iter().map(bytes).collect(),
            try_one_pc: args.has("one_pc"),
            for_update_ts_constraints: expected.collect(),
            mutations,
            ..Default::default()
        };
        request.set_assertion_level(assertion_level(args));
        self.region.lock_table.update_max_ts(command::prewrite_read_ts(&request));
        let checked = self.region.run(None, |reader| Ok(command::prewrite(reader, &request)?)).expect("readable");
        let Planned { plan, response } = checked.finish(self.region.lock_table.max_ts());
        for error in &response.errors {
            print(out, &render::key_error(error));
        }
        if !response.errors.is_empty() {
            assert!(plan.changes.is_empty(), "an error changes nothing");
            return;
        }
        self.region.lock_table.insert(&plan.in_memory);
        let mut line = if plan.changes.is_empty() { "ok, nothing written".to_string() } else { "ok".into() };
        if response.min_commit_ts > 0 {
            let _ = write!(line, " min_commit_ts={}", render::ts(response.min_commit_ts));
        }
        if response.one_pc_commit_ts > 0 {
            let _ = write!(line, " one_pc_commit_ts={}", render::ts(response.one_pc_commit_ts));
        }
        print(out, &(line + &self.tso_wait()));
        if args.has("hold") { self.unapplied.push(plan) } else { self.region.apply(&plan) }
    }

    fn pessimistic_lock(&mut self, args: &Args<'_>, out: &mut String) {
        let mutations: Vec<kv::Mutation> = args.positional[1..]
            .iter()
            .map(|word| {
                let mut out = kv::Mutation::default();
                let (key, assertion) = word.split_once(':').unwrap_or((word, ""));
                out.key = bytes(key);
                out.set_op(kv::Op::PessimisticLock);
                if assertion == "not_exist" {
                    out.set_assertion(kv::Assertion::NotExist);
                }
                out
            })
            .collect();
        let mut request = kv::PessimisticLockRequest {
            primary_lock: args.named.get("primary").map_or_else(|| mutations[0].key.clone(), |key| bytes(key)),
            mutations,
            start_version: args.ts("ts"),
            lock_ttl: if args.has("ttl") { args.ts("ttl") } else { 3000 },
            for_update_ts: args.ts("for_update"),
            min_commit_ts: args.ts("min_commit"),
            return_values: args.has("values"),
            check_existence: args.has("existence"),
            lock_only_if_exists: args.has("if_exists"),
            ..Default::default()
        };
        if args.has("force") {
            request.set_wake_up_mode(kv::PessimisticLockWakeUpMode::WakeUpModeForceLock);
        }
        self.region.lock_table.update_max_ts(command::pessimistic_lock_read_ts(&request));
        self.run(
            out,
            |reader| command::pessimistic_lock(reader, &request),
            |response| {
                let mut line = "locked".to_string();
                for value in &response.values {
                    let _ = write!(line, " value={}", render::text(value));
                }
                for not_found in &response.not_founds {
                    let _ = write!(line, " not_found={not_found}");
                }
                for result in &response.results {
                    let _ = write!(
                        line,
                        " {} value={} exists={} conflict_ts={}",
                        result.r#type().as_str_name(),
                        render::text(&result.value),
                        result.existence,
                        render::ts(result.locked_with_conflict_ts)
                    );
                }
                line
            },
        );
    }

    fn unlock(&mut self, args: &Args<'_>, out: &mut String) {
        let mut request = kv::PessimisticRollbackRequest {
            start_version: args.ts("ts"),
            for_update_ts: args.ts("for_update"),
            keys: args.keys(),
            ..Default::default()
        };
        if request.keys.is_empty() {
            let filter = LockFilter::PessimisticOf(TimeStamp(request.start_version));
            let found = self.region.scan_locks(LockScan::new(filter, b"", b"", b"", b"", 0));
            request.keys = found.into_iter().map(|(key, _)| key).collect();
        }
        self.run(out, |reader| command::pessimistic_rollback(reader, &request), |_| "unlocked".into());
    }

    fn status(&mut self, args: &Args<'_>, out: &mut String) {
        let request = kv::CheckTxnStatusRequest {
            primary_key: args.key(),
            lock_ts: args.ts("ts"),
            caller_start_ts: args.ts("caller"),
            current_ts: args.ts("now"),
            rollback_if_not_exist: args.has("rollback_if_not_exist"),
            force_sync_commit: args.has("force_sync"),
            resolving_pessimistic_lock: args.has("resolving_pessimistic"),
            verify_is_primary: args.has("verify_primary"),
            ..Default::default()
        };
        self.region.lock_table.update_max_ts(command::check_txn_status_read_ts(&request));
        self.run(
            out,
            |reader| command::check_txn_status(reader, &request),
            |response| {
                let mut line = response.action().as_str_name().to_string();
                if response.lock_ttl > 0 {
                    let _ = write!(line, " ttl={}", response.lock_ttl);
                }
                if response.commit_version > 0 {
                    let _ = write!(line, " committed at {}", render::ts(response.commit_version));
                }
                if let Some(info) = &response.lock_info {
                    let _ = write!(line, " {}", render::lock_info(info));
                }
                line
            },
        );
    }

    fn resolve(&mut self, args: &Args<'_>, out: &mut String) {
        let infos = args.list("txns").into_iter().map(|word| {
            let (txn, status) = word.split_once(':').expect("txn:status");
            kv::TxnInfo { txn: ts(txn), status: ts(status), ..Default::default() }
        });
        let request = kv::ResolveLockRequest {
            start_version: args.ts("ts"),
            commit_version: args.ts("at"),
            txn_infos: infos.collect(),
            keys: args.keys(),
            ..Default::default()
        };
        if !request.keys.is_empty() {
            return self.run(out, |reader| command::resolve_keys(reader, &request), |_| "resolved".into());
        }
        let decisions = match command::decisions(&request) {
            Ok(decisions) => decisions,
            Err(error) => return print(out, &render::key_error(&error.key_error())),
        };
        let filter = LockFilter::OfTxns(decisions.keys().copied().collect());
        let found = self.region.scan_locks(LockScan::new(filter, b"", b"", b"", b"", 0));
        let keys: Vec<Bytes> = found.into_iter().map(|(key, _)| key).collect();
        let planned = |reader: &Reader<'_, View>| {
            let plan = command::resolve_scanned(reader, &decisions, &keys)?;
            Ok(Planned { plan, response: keys.len() })
        };
        self.run(out, planned, |count| format!("resolved {count}"));
    }

    fn flash_back(&mut self, work: Result<Flashback, TxnError>, out: &mut String) {
        let mut work = match work {
            Ok(work) => work,
            Err(error) => return print(out, &render::key_error(&error.key_error())),
        };
        self.region.store_all();
        while work.step(&self.region.view(), 1).expect("readable") == Step::More {}
        let planned = work.drain();
        self.region.change(&planned);
        print(out, &format!("{} changes", planned.len()));
    }

    /// Stores a write record directly: a Put if there is a `value`, otherwise a Delete.
    fn record(&mut self, args: &Args<'_>) {
        let value = args.named.get("value").map(|value| bytes(value));
        let kind = if value.is_some() { WriteKind::Put } else { WriteKind::Delete };
        let mut record = WriteRecord::new(kind, TimeStamp(args.ts("ts")), value);
        if args.has("fence") {
            record.has_overlapped_rollback = true;
            record.gc_fence = Some(TimeStamp(args.ts("fence")));
        }
        let stored_key = key::versioned(&key::encode(&args.key()), TimeStamp(args.ts("at")));
        self.region.change(&[Modify::Put { cf: Cf::Write, key: stored_key, value: record.encode() }]);
    }

    /// Applies the `first` planned removals, or all of them.
    fn gc(&mut self, args: &Args<'_>, out: &mut String) {
        let mut sweep = Sweep::new(TimeStamp(args.ts("safe_point")), b"", b"");
        while sweep.step(&self.region.view(), 1).expect("readable") == Step::More {}
        let planned = sweep.drain();
        let first = if args.has("first") { args.ts("first") as usize } else { planned.len() };
        self.region.change(&planned[..first]);
        let later = if sweep.has_future_garbage() { ", more later" } else { "" };
        print(out, &format!("{first} of {} removals{later}", planned.len()));
    }

    /// Prints the non-transactional entries.
    fn show_raw(&self, out: &mut String) {
        let cfs = self.region.cfs();
        for cf in Cf::DATA {
            for (stored_key, value) in cfs[cf.index()].iter() {
                if key::split(stored_key).and_then(|(encoded, _)| key::decode(encoded)).is_err() {
                    print(out, &format!("{} {}={}", cf.name(), render::text(stored_key), render::text(value)));
                }
            }
        }
    }

    fn get(&mut self, args: &Args<'_>, out: &mut String) {
        let options = self.options(args);
        self.region.lock_table.update_max_ts(options.ts);
        for key in args.keys() {
            let found = self
                .region
                .lock_table
                .check(&key, &options)
                .and_then(|()| self.region.run(None, |reader| get(reader, &key, &options)));
            match found {
                Ok(Some(value)) => print(out, &render::text(&value)),
                Ok(None) => print(out, "not found"),
                Err(error) => print(out, &render::key_error(&error.key_error())),
            }
        }
    }

    fn scan(&mut self, args: &Args<'_>, out: &mut String) {
        let bound = |name| args.named.get(name).map(|key| bytes(key)).unwrap_or_default();
        let limit = if args.has("limit") { args.ts("limit") as usize } else { usize::MAX };
        let request = ScanRequest {
            start: bound("from"),
            end: bound("to"),
            reverse: args.has("reverse"),
            key_only: args.has("keys_only"),
            limit,
            sample_step: args.ts("sample") as usize,
        };
        let options = self.options(args);
        self.region.lock_table.update_max_ts(options.ts);
        let mut scan = Scan::new(request, options.clone(), b"", b"");
        let (start, end) = scan.bounds();
        let checked = self.region.lock_table.check_range(start, end, &options);
        let view = self.region.view();
        let result = checked.and_then(|()| {
            let run_scan = |scan: &mut Scan, entries| -> Result<(), mvcc::txn::TxnError> {
                while scan.step(&view, entries)? == Step::More {}
                Ok(())
            };
            // Scan key by key, and also in one step.
            let mut single_step = scan.clone();
            let stepwise = run_scan(&mut scan, 1);
            assert_eq!(run_scan(&mut single_step, u64::MAX), stepwise);
            assert_eq!(single_step.into_pairs(), scan.clone().into_pairs());
            stepwise
        });
        if let Err(error) = result {
            return print(out, &render::key_error(&error.key_error()));
        }
        if args.has("stats") {
            print(out, &format!("{} seeks, {} stepped", scan.stats().seeks, scan.stats().entries_visited));
        }
        let pairs = scan.into_pairs().decode();
        if pairs.is_empty() {
            print(out, "nothing");
        }
        for pair in pairs {
            match &pair.error {
                Some(error) => print(out, &render::key_error(error)),
                None => print(out, &format!("{}={}", render::text(&pair.key), render::text(&pair.value))),
            }
        }
    }

    fn scan_lock(&mut self, args: &Args<'_>, out: &mut String) {
        let bound = |name| args.named.get(name).map(|key| bytes(key)).unwrap_or_default();
        let max = TimeStamp(args.ts("max"));
        self.region.lock_table.update_max_ts(max);
        let limit = args.ts("limit") as usize;
        let scan = LockScan::new(LockFilter::UpTo(max), &bound("from"), &bound("to"), b"", b"", limit);
        let (start, end) = scan.bounds();
        if let Err(error) = self.region.lock_table.check_scan_lock(start, end, max) {
            return print(out, &render::key_error(&error.key_error()));
        }
        let locks = self.region.scan_locks(scan);
        if locks.is_empty() {
            print(out, "nothing");
        }
        for (key, lock) in locks {
            print(out, &format!("locked {}", render::lock_info(&lock.info(&key))));
        }
    }

    fn show(&self, name: &str, out: &mut String) {
        let encoded = key::encode(name.as_bytes());
        let mut any = false;
        if let Some(lock) = self.region.lock(&encoded) {
            any = true;
            print(out, &render::lock(name, &lock));
        }
        let cfs = self.region.cfs();
        for (stored_key, stored) in cfs[Cf::Write.index()].range(encoded.clone()..Bytes::from(key::after(&encoded))) {
            any = true;
            let (_, at) = key::split(stored_key).expect("a versioned key");
            print(out, &render::record(at.0, &WriteRecord::decode(stored).expect("a record")));
        }
        for (stored_key, value) in cfs[Cf::Default.index()].range(encoded.clone()..Bytes::from(key::after(&encoded))) {
            any = true;
            print(
                out,
                &format!(
                    "value {} {}",
                    render::ts(key::split(stored_key).expect("a versioned key").1.0),
                    render::text(value)
                ),
            );
        }
        if !any {
            print(out, "nothing");
        }
    }
}

fn commit(args: &Args<'_>) -> kv::CommitRequest {
    kv::CommitRequest {
        start_version: args.ts("ts"),
        keys: args.keys(),
        commit_version: args.ts("at"),
        ..Default::default()
    }
}

fn print(out: &mut String, line: &str) {
    out.push_str(line);
    out.push('\n');
}
