//! The parameters and body fields of every REST route. A member removes all others, with a warning.

use net::HttpRequest;
use net::input::Shape::{Any, Bool, Extended, List, Object, Refused, Text, Unsigned};
use net::input::{Fields, Input, OTHER, OTHER_NAME, Param, Shape};
use pd_core::schedule::{BALANCE_RANGE, GRANT_LEADER, HOT_REGION};
use serde_json::Value;

/// The JSON of a placement rule.
pub const RULE_SHAPE: Shape = Object(RULE);
/// The JSON of a group with its placement rules.
pub const BUNDLE_SHAPE: Shape =
    Object(&[("group_id", Text), ("group_index", Any), ("group_override", Bool), ("rules", List(&RULE_SHAPE))]);
/// The JSON of [`proto::Watermarks`].
pub const WATERMARKS_SHAPE: Shape = Object(&[
    ("incarnation", Unsigned),
    ("id", Unsigned),
    ("keyspace_id", Unsigned),
    ("timestamp_ms", Unsigned),
    ("observed_at_ms", Unsigned),
    ("is_time_voted", Bool),
    ("txn_safe_point", Unsigned),
    ("policy_version", Unsigned),
    ("policy_checksum", Unsigned),
    // Without a misspelt bound, PD would allocate IDs or timestamps twice.
    (OTHER, Refused),
]);

const RULE: Fields = &[
    ("group_id", Text),
    ("id", Text),
    ("index", Any),
    ("override", Bool),
    ("start_key", Text),
    ("end_key", Text),
    ("role", Text),
    ("is_witness", Bool),
    ("count", Unsigned),
    ("label_constraints", List(&Object(&[("key", Text), ("op", Text), ("values", List(&Text))]))),
    ("location_labels", List(&Text)),
    ("isolation_level", Text),
    // The stock PD assigns these two, so they are in the files that were saved from it.
    ("version", Unsigned),
    ("create_timestamp", Unsigned),
];
const RANGE: Fields = &[("start_key", Text), ("end_key", Text)];
const LABEL_RULE: Shape = Object(&[
    ("id", Text),
    ("index", Any),
    ("labels", List(&Object(&[("key", Text), ("value", Text), ("ttl", Text), ("start_at", Text)]))),
    ("rule_type", Text),
    ("data", List(&Object(RANGE))),
]);
const STRINGS: Shape = Object(&[(OTHER, Text)]);
const STORE_LIMIT: Fields = &[("rate", Any), ("type", Text)];
const SCHEDULER: Fields = &[("name", Text), ("store_id", Any), ("ranges", Refused)];
const RANGE_JOB: Fields = &[
    ("name", Text),
    ("alias", Text),
    ("engine", Text),
    ("rule", Text),
    ("timeout", Text),
    ("start-key", Text),
    ("end-key", Text),
    ("format", Text),
];
const SCATTER_RANGE: Shape = Extended(RANGE, &[("name", Text), ("range_name", Text), ("format", Text)]);
/// Without its misspelt bounds, a range would have all keys.
const AFFINITY_RANGES: Shape = List(&Extended(RANGE, &[(OTHER, Refused)]));
const AFFINITY_GROUPS: Shape = Object(&[(OTHER, Object(&[("ranges", AFFINITY_RANGES)]))]);
const AFFINITY_CHANGES: Shape = List(&Object(&[("id", Text), ("ranges", AFFINITY_RANGES)]));
const STORE_LIMITS: Shape = Object(&[(OTHER, Object(&[("add-peer", Any), ("remove-peer", Any)]))]);
const SCHEDULERS: Shape =
    List(&Object(&[("type", Text), ("args", List(&Text)), ("disable", Bool), ("args-payload", Text)]));
/// The settings refuse an unknown name themselves.
const SETTINGS: Fields = &[
    ("store-limit", STORE_LIMITS),
    ("schedule.store-limit", STORE_LIMITS),
    ("schedulers-v2", SCHEDULERS),
    ("schedule.schedulers-v2", SCHEDULERS),
    (OTHER_NAME, Any),
];
const HOT_HISTORY_FILTER: Shape = Object(&[
    ("start_time", Any),
    ("end_time", Any),
    ("region_ids", Any),
    ("store_ids", Any),
    ("peer_ids", Any),
    ("is_learners", Any),
    ("is_leaders", Any),
    ("hot_region_type", Any),
]);

type Named = (&'static str, Param);
const FORMAT: Named = ("format", Param::Word(&["hex", "raw"]));
const END_KEY: Named = ("end_key", Param::Bytes);
const LIMIT: Named = ("limit", Param::Text);
const FORCE: Named = ("force", Param::Switch);
const TTL: Named = ("ttlSecond", Param::Text);
const PEER_TYPES: Param = Param::Word(&["all", "leader", "follower", "learner", "witness", "pending"]);
const OPERATOR_KINDS: Param = Param::Word(&[
    "admin",
    "waiting",
    "leader",
    "region",
    "replica",
    "merge",
    "split",
    "scatter",
    "hot-region",
    "core",
]);

/// Returns what a route takes. A read that is not listed takes nothing, and a change that is not listed has no route.
pub(crate) fn of_route(request: &HttpRequest, path: &[&str]) -> Option<Input> {
    Some(match (request.method.as_str(), path) {
        ("GET", ["pd", "api", "v1", rest @ ..]) => read(rest),
        (method, ["pd", "api", "v1", "config", rest @ ..]) => config_change(method, rest),
        ("POST", ["pd", "api", "v1", rest @ ..]) => return post(rest, &request.body),
        ("DELETE", ["pd", "api", "v1", "store", _]) => Input::query(&[FORCE]),
        ("DELETE", ["pd", "api", "v1", "store", _, "label"]) => Input::body(Text),
        ("PUT", ["pd", "api", "v1", "scheduler-config", BALANCE_RANGE, "job"]) => fields(RANGE_JOB),
        ("DELETE", ["pd", "api", "v1", "scheduler-config", _, "job"]) => Input::query(&[("job-id", Param::Unsigned)]),
        ("DELETE", ["pd", "api", "v1", ..]) => Input::NONE,

        ("GET", ["pd", "api", "v2", "ready" | "readyz"]) => Input::query(&[("verbose", Param::Switch)]),
        ("GET", ["pd", "api", "v2", "keyspaces"]) => Input::query(&[("page_token", Param::Text), LIMIT]),
        (_, ["pd", "api", "v2", "affinity-groups", rest @ ..]) => return affinity_groups(request, rest),
        // `pd-ctl` sends it. There are no keyspace groups to refresh.
        ("GET", ["pd", "api", "v2", "keyspaces", ..]) => Input::query(&[("force_refresh_group_id", Param::Switch)]),
        ("POST", ["pd", "api", "v2", "keyspaces"]) => fields(&[("name", Text), ("config", STRINGS), ("id", Any)]),
        ("PUT", ["pd", "api", "v2", "keyspaces", _, "state"]) => fields(&[("state", Text)]),
        ("PATCH", ["pd", "api", "v2", "keyspaces", _, "config"]) => {
            fields(&[("config", STRINGS), ("preconditions", STRINGS)])
        }
        ("DELETE", ["pd", "api", "v2", "keyspaces", _]) => Input::query(&[("id", Param::Unsigned)]),
        ("PUT", ["pd", "api", "v2", "maintenance", _, _]) => Input::body(Shape::Plain),
        ("DELETE", ["pd", "api", "v2", "maintenance", _, _]) => Input::NONE,

        (method, ["resource-manager", "api", "v1", "config", rest @ ..]) => return resource_manager(method, rest),

        // `auth::Change` refuses unknown fields itself.
        ("POST", ["basalt", "authorization"]) => Input::body(Any),
        ("GET", _) => Input::NONE,
        _ => return None,
    })
}

fn fields(fields: Fields) -> Input {
    Input::body(Object(fields))
}

fn read(path: &[&str]) -> Input {
    Input::query(match path {
        ["min-resolved-ts"] => &[("scope", Param::Text)],
        ["stores"] | ["stores", "check"] => &[("state", Param::Repeated(&Param::Text))],
        ["stores", "limit"] => {
            &[("include_tombstone", Param::Switch), ("type", Param::Word(&["add-peer", "remove-peer"]))]
        }
        ["stores", "progress"] => &[("id", Param::Unsigned), ("action", Param::Text)],
        ["labels", "stores"] => &[("name", Param::Text), ("value", Param::Text)],
        ["regions", "replicated"] => &[("startKey", Param::Text), ("endKey", Param::Text)],
        ["regions", "key"] => &[("key", Param::Bytes), END_KEY, LIMIT, FORMAT],
        ["regions", "store", _] => &[("type", PEER_TYPES)],
        ["regions", "check", "hist-size" | "hist-keys"] => &[("bound", Param::Unsigned)],
        ["regions", "keyspace", ..] => &[LIMIT],
        ["regions", by] if super::regions::rank(by).is_some() => &[LIMIT],
        ["region", "key", _] => &[FORMAT],
        // The response always has the count.
        ["stats", "region"] => &[
            ("start_key", Param::Bytes),
            END_KEY,
            FORMAT,
            ("count", Param::Switch),
            ("use_hot", Param::Switch),
            ("engine", Param::Text),
        ],
        ["hotspot", "regions", "read" | "write"] => &[("store_id", Param::Repeated(&Param::Unsigned))],
        // These two lists are empty under every filter.
        ["hotspot", "buckets"] => &[("region_id", Param::Repeated(&Param::Unsigned))],
        ["hotspot", "regions", "history"] => return Input::body(HOT_HISTORY_FILTER),
        ["operators"] => &[("kind", Param::Repeated(&OPERATOR_KINDS)), ("object", Param::Refused)],
        ["operators", "records"] => &[("from", Param::Unsigned)],
        ["schedulers"] => &[("status", Param::Text), ("timestamp", Param::Switch)],
        ["config", "region-label", "rules", "ids"] => return Input::body(List(&Text)),
        _ => &[],
    })
}

fn post(path: &[&str], body: &[u8]) -> Option<Input> {
    Some(match path {
        ["members"] => fields(&[("url", Text), ("learner", Bool)]),
        ["members", "name", _] => fields(&[("leader-priority", Any)]),
        ["leader", ..] | ["admin", "cluster", "markers", _] => Input::NONE,
        ["store", _, "label"] => Input { query: &[FORCE], body: STRINGS },
        ["store", _, "state"] => Input::query(&[("state", Param::Text)]),
        ["store", _, "weight"] => fields(&[("leader", Any), ("region", Any)]),
        ["store", _, "limit"] => Input { query: &[TTL], body: Object(STORE_LIMIT) },
        ["stores", "limit"] => Input { query: &[TTL], body: Extended(STORE_LIMIT, &[("labels", STRINGS)]) },
        ["regions", "split"] => fields(&[("split_keys", List(&Text)), ("retry_limit", Unsigned)]),
        ["regions", "scatter"] => {
            Input::body(Extended(RANGE, &[("regions_id", List(&Unsigned)), ("group", Text), ("retry_limit", Unsigned)]))
        }
        ["regions", "accelerate-schedule", ..] if body.trim_ascii().starts_with(b"[") => {
            Input { query: &[("limit", Param::Unsigned)], body: List(&Object(RANGE)) }
        }
        ["regions", "accelerate-schedule", ..] => Input { query: &[("limit", Param::Unsigned)], body: Object(RANGE) },
        ["operators"] => Input::body(operator(body)),
        ["checker" | "schedulers", _] => fields(&[("delay", Any)]),
        ["schedulers"] if field(body, "name").is_some_and(|name| name == BALANCE_RANGE) => fields(RANGE_JOB),
        ["schedulers"]
            if field(body, "name").is_some_and(|name| super::scatter_ranges::NAMES.iter().any(|own| name == *own)) =>
        {
            Input::body(SCATTER_RANGE)
        }
        ["schedulers"] | ["scheduler-config", GRANT_LEADER, "config"] => fields(SCHEDULER),
        // The thresholds refuse an unknown name themselves.
        ["scheduler-config", HOT_REGION, "config"] => fields(&[(OTHER_NAME, Any)]),
        ["scheduler-config", pd_core::schedule::EVICT_LEADER, "config"] => {
            Input::body(Extended(SCHEDULER, &[("batch", Any)]))
        }
        ["scheduler-config", _, "config"] => fields(&[("batch", Any), ("ranges", Refused)]),
        ["admin", "log"] => Input::body(Text),
        ["admin", "base-alloc-id"] => fields(&[("id", Any)]),
        ["admin", "reset-ts"] => fields(&[("tso", Text), ("force-use-larger", Bool)]),
        ["admin", "recover"] => {
            fields(&[("cluster_id", Unsigned), ("floors", WATERMARKS_SHAPE), ("keyspaces", Any), (OTHER, Refused)])
        }
        ["admin", "unsafe", "remove-failed-stores"] => {
            fields(&[("stores", List(&Any)), ("auto-detect", Bool), ("timeout", Any)])
        }
        _ => return None,
    })
}

fn affinity_groups(request: &HttpRequest, path: &[&str]) -> Option<Input> {
    Some(match (request.method.as_str(), path) {
        ("GET", []) => Input::query(&[("ids", Param::Repeated(&Param::Text))]),
        ("GET", _) => Input::NONE,
        ("POST", []) if net::input::Query::parse(&request.query).bytes("delete").is_some() => {
            Input { query: &[("delete", Param::Bytes)], body: Object(&[("ids", List(&Text)), ("force", Bool)]) }
        }
        ("POST", []) => Input {
            query: &[("skip_exist_check", Param::Switch)],
            body: Object(&[("affinity_groups", AFFINITY_GROUPS)]),
        },
        ("PATCH", []) => fields(&[("add", AFFINITY_CHANGES), ("remove", AFFINITY_CHANGES)]),
        ("PUT", [_]) => fields(&[("leader_store_id", Unsigned), ("voter_store_ids", List(&Unsigned))]),
        ("DELETE", [_]) => Input::query(&[FORCE]),
        _ => return None,
    })
}

fn resource_manager(method: &str, path: &[&str]) -> Option<Input> {
    const KEYSPACE: Named = ("keyspace_name", Param::Text);
    Some(match (method, path) {
        ("GET", ["groups"] | ["group", _]) => Input::query(&[KEYSPACE, ("with_stats", Param::Switch)]),
        ("GET", _) => Input::NONE,
        ("DELETE", ["group", _]) => Input::query(&[KEYSPACE]),
        // These handlers refuse unknown fields themselves.
        ("POST" | "PUT", ["group"]) | ("POST", ["controller"]) => Input::body(Any),
        _ => return None,
    })
}

/// Refuses no path with 404, which TiDB takes for success.
fn config_change(method: &str, path: &[&str]) -> Input {
    match (method, path) {
        ("POST", []) => Input {
            query: &[TTL],
            body: Extended(&[("schedule", Object(SETTINGS)), ("replication", Object(SETTINGS))], SETTINGS),
        },
        ("POST", ["schedule" | "replicate"]) => Input { query: &[TTL], body: Object(SETTINGS) },
        ("POST", ["replication-mode"]) => {
            fields(&[("replication-mode", Text), ("dr-auto-sync", Any), ("set", Object(SETTINGS))])
        }
        ("POST", ["rule"]) => Input::body(RULE_SHAPE),
        ("POST", ["rules"]) => Input::body(List(&RULE_SHAPE)),
        ("POST", ["rules", "batch"]) => {
            Input::body(List(&Extended(RULE, &[("action", Text), ("delete_by_id_prefix", Bool)])))
        }
        ("POST", ["rule_group"]) => fields(&[("id", Text), ("index", Any), ("override", Bool)]),
        ("POST", ["placement-rule"]) => Input { query: &[("partial", Param::Switch)], body: List(&BUNDLE_SHAPE) },
        ("POST", ["placement-rule", _]) => Input::body(BUNDLE_SHAPE),
        ("DELETE", ["placement-rule", _]) => Input::query(&[("regexp", Param::Switch)]),
        ("POST", ["region-label", "rule"]) => Input::body(LABEL_RULE),
        ("PATCH", ["region-label", "rules"]) => fields(&[("sets", List(&LABEL_RULE)), ("deletes", List(&Text))]),
        // The handler says that these cannot be changed.
        ("POST", ["label-property" | "cluster-version" | "pd-server"]) => Input::body(Any),
        _ => Input::NONE,
    }
}

/// Returns a field of a body that has not been admitted, so that its name may have any letter case.
pub(super) fn field(body: &[u8], name: &str) -> Option<Value> {
    let fields: serde_json::Map<String, Value> = serde_json::from_slice(body).ok()?;
    fields.into_iter().rfind(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Returns the shape of the operator that `body` names. The handler checks the types.
fn operator(body: &[u8]) -> Shape {
    let on_region = |more| Extended(&[("name", Any), ("region_id", Any)], more);
    match field(body, "name").unwrap_or_default().as_str().unwrap_or_default() {
        "transfer-leader" => on_region(&[("to_store_id", Any)]),
        "transfer-region" => on_region(&[("to_store_ids", Any), ("peer_roles", Any)]),
        "transfer-peer" => on_region(&[("from_store_id", Any), ("to_store_id", Any)]),
        "transfer-core" => on_region(&[("store_id", Any), ("to_core", Any)]),
        "add-peer" | "add-learner" | "remove-peer" => on_region(&[("store_id", Any)]),
        "split-region" => on_region(&[("policy", Any), ("keys", Any)]),
        "scatter-region" => on_region(&[("group", Any)]),
        "merge-region" => Object(&[("name", Any), ("source_region_id", Any), ("target_region_id", Any)]),
        "scatter-regions" => {
            Extended(RANGE, &[("name", Any), ("region_ids", Any), ("group", Any), ("retry_limit", Any)])
        }
        // The handler refuses the name.
        _ => Any,
    }
}
