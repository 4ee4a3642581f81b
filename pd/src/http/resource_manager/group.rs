//! The JSON of a resource group, as Go encodes the protocol's message.

use proto::resource_manager::{
    BackgroundSettings, GroupRequestUnitSettings, KeyspaceIdValue, ResourceGroup, RunawayRule, RunawaySettings,
    RunawayWatch, TokenBucket, TokenLimitSettings,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Declares a struct with the fields of a message, and the conversions between the two.
macro_rules! mirror {
    ($name:ident = $message:ident { $($field:ident: $type:ty),* $(; $($part:ident: $part_type:ty),+)? }) => {
        #[derive(Default, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        struct $name {
            $($field: $type,)*
            $($(#[serde(skip_serializing_if = "Option::is_none")] $part: Option<$part_type>,)+)?
        }

        impl From<$name> for $message {
            fn from(from: $name) -> $message {
                $message { $($field: from.$field,)* $($($part: from.$part.map(Into::into),)+)? }
            }
        }

        impl From<$message> for $name {
            fn from(from: $message) -> $name {
                $name { $($field: from.$field,)* $($($part: from.$part.map(Into::into),)+)? }
            }
        }
    };
}

mirror!(Limits = TokenLimitSettings { fill_rate: u64, burst_limit: i64, max_tokens: f64 });
mirror!(Bucket = TokenBucket { tokens: f64; settings: Limits });
mirror!(Units = GroupRequestUnitSettings { ; r_u: Bucket });
mirror!(Rule = RunawayRule { exec_elapsed_time_ms: u64, processed_keys: i64, request_unit: i64 });
mirror!(Watch = RunawayWatch { lasting_duration_ms: i64, r#type: i32 });
mirror!(Runaway = RunawaySettings { action: i32, switch_group_name: String; rule: Rule, watch: Watch });
mirror!(Background = BackgroundSettings { job_types: Vec<String>, utilization_limit: u64 });
mirror!(Keyspace = KeyspaceIdValue { value: u32 });

/// A group in a request.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Group {
    name: String,
    mode: i32,
    priority: u32,
    r_u_settings: Option<Units>,
    runaway_settings: Option<Runaway>,
    background_settings: Option<Background>,
    keyspace_id: Option<Keyspace>,
}

impl From<Group> for ResourceGroup {
    fn from(group: Group) -> ResourceGroup {
        ResourceGroup {
            name: group.name,
            mode: group.mode,
            priority: group.priority,
            r_u_settings: group.r_u_settings.map(Into::into),
            runaway_settings: group.runaway_settings.map(Into::into),
            background_settings: group.background_settings.map(Into::into),
            keyspace_id: group.keyspace_id.map(Into::into),
            ..ResourceGroup::default()
        }
    }
}

/// Returns a group for a response. Unlike a request, it has the bucket's tokens under `state`.
pub(super) fn to_json(group: ResourceGroup) -> Value {
    let bucket = group.r_u_settings.and_then(|units| units.r_u).unwrap_or_default();
    let state = json!({ "tokens": bucket.tokens, "initialized": true });
    let consumption = group.ru_stats.map(|used| {
        json!({
            "r_r_u": used.r_r_u,
            "w_r_u": used.w_r_u,
            "read_bytes": used.read_bytes,
            "write_bytes": used.write_bytes,
            "total_cpu_time_ms": used.total_cpu_time_ms,
            "sql_layer_cpu_time_ms": used.sql_layer_cpu_time_ms,
            "kv_read_rpc_count": used.kv_read_rpc_count,
            "kv_write_rpc_count": used.kv_write_rpc_count,
        })
    });
    let mut listed = json!({
        "name": group.name,
        "mode": group.mode,
        "priority": group.priority,
        "r_u_settings": { "r_u": { "settings": bucket.settings.map(Limits::from), "state": state } },
        "runaway_settings": group.runaway_settings.map(Runaway::from),
        "background_settings": group.background_settings.map(Background::from),
        "ru_consumption": consumption,
    });
    listed.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
    listed
}
