//! Selects the background limit of a request: that of its keyspace, or else that of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use proto::kvrpcpb::{ApiVersion, Context};

use super::background_limit::BackgroundLimit;

/// The CPU limits of a node for TiDB's background tasks.
#[derive(Default)]
pub struct BackgroundLimits {
    cluster: Arc<BackgroundLimit>,
    keyspaces: ArcSwap<BTreeMap<u32, Arc<BackgroundLimit>>>,
}

impl BackgroundLimits {
    /// Limits the cluster's tasks of these types to `percent` of one CPU together; 0 means unlimited.
    pub fn set(&self, task_types: Vec<String>, percent: u64) {
        self.cluster.set(task_types, percent);
    }

    /// Replaces the task types and percentages of all keyspaces. Only one task may call this.
    pub fn set_keyspaces(&self, settings: impl Iterator<Item = (u32, (Vec<String>, u64))>) {
        let mut before = BTreeMap::clone(&self.keyspaces.load());
        let limits =
            settings.filter(|(_, (task_types, _))| !task_types.is_empty()).map(|(id, (task_types, percent))| {
                let _span = tracing::info_span!("keyspace", id).entered();
                let limit = before.remove(&id).unwrap_or_default();
                limit.set(task_types, percent);
                (id, limit)
            });
        self.keyspaces.store(Arc::new(limits.collect()));
        // Running requests still hold these.
        before.values().for_each(|lifted| lifted.set(Vec::new(), 0));
    }

    /// Returns the limit of a request that is a background task.
    pub(crate) fn of(&self, context: &Context) -> Option<Arc<BackgroundLimit>> {
        let applied = |limit: &Arc<BackgroundLimit>| limit.applies_to(&context.request_source).then(|| limit.clone());
        let own = || self.keyspaces.load().get(&context.keyspace_id).and_then(applied);
        (context.api_version() == ApiVersion::V2).then(own).flatten().or_else(|| applied(&self.cluster))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use base::Instant;

    use super::*;

    #[test]
    fn the_limit_of_a_keyspace_applies_to_its_own_tasks_only() {
        let limits = BackgroundLimits::default();
        let of = |version: ApiVersion, keyspace_id, task: &str| {
            let request_source = format!("internal_{task}");
            limits.of(&Context { api_version: version.into(), keyspace_id, request_source, ..Context::default() })
        };
        let settings = || [(0, (vec!["ddl".to_owned()], 10))].into_iter();
        limits.set(vec!["stats".into()], 50);
        limits.set_keyspaces(settings());
        let own = of(ApiVersion::V2, 0, "ddl").expect("the keyspace's limit");
        own.charge(Instant(0), Duration::from_nanos(7));
        limits.set_keyspaces(settings());
        assert_eq!(of(ApiVersion::V2, 0, "ddl").expect("the same limit").next_start(), Instant(70));
        assert_eq!(of(ApiVersion::V2, 0, "stats").expect("the cluster's limit").next_start(), Instant(0));
        assert!(of(ApiVersion::V2, 1, "ddl").is_none() && of(ApiVersion::V1, 0, "ddl").is_none());

        limits.set_keyspaces(std::iter::empty());
        assert!(of(ApiVersion::V2, 0, "ddl").is_none());
        assert_eq!(own.next_start(), Instant(0));
    }
}
