//! The token buckets and the consumption of resource groups.

use super::handle::LeaderState;
use pd_core::resource::{Bucket, add_consumption};
use pd_core::state::{GroupId, ResourceGroupError, State, token_bucket};
use proto::resource_manager::*;
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The interval at which consumption is saved. A change of the leader loses the reports since the last save.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The usage of the groups that clients have accessed in this term.
#[derive(Default)]
pub(crate) struct UsageTable(RefCell<BTreeMap<GroupId, Usage>>);

struct Usage {
    bucket: Bucket,
    consumption: Consumption,
}

impl UsageTable {
    /// Returns the usage of a group, with the group's current limit applied.
    fn of(&self, state: &State, group: &mut ResourceGroup) -> RefMut<'_, Usage> {
        let (limit, now) = (limit_of(group).into(), executor::now());
        let create = |id: &GroupId| Usage { bucket: Bucket::new(limit, now), consumption: state.consumption(id) };
        let mut usage =
            RefMut::map(self.0.borrow_mut(), |all| all.entry(GroupId::of(group)).or_insert_with_key(create));
        usage.bucket.set_limit(limit, now);
        usage
    }

    /// Stores a group's settings, and adds their tokens to its bucket.
    pub(crate) fn put(
        &self,
        state: &mut State,
        mut group: ResourceGroup,
        must_exist: bool,
    ) -> Result<(), ResourceGroupError> {
        if must_exist {
            state.resource_group(&GroupId::of(&group))?;
        }
        state.put_resource_group(group.clone())?;
        let tokens = token_bucket(&mut group).map_or(0.0, |bucket| bucket.tokens);
        self.of(state, &mut group).bucket.deposit(tokens);
        Ok(())
    }

    pub(crate) fn delete(&self, state: &mut State, group: &GroupId) -> Result<(), ResourceGroupError> {
        state.delete_resource_group(group)?;
        self.0.borrow_mut().remove(group);
        Ok(())
    }

    /// Adds the current tokens to a group's settings, and its consumption if `with_stats` is set.
    pub(crate) fn describe(&self, state: &State, mut group: ResourceGroup, with_stats: bool) -> ResourceGroup {
        let mut usage = self.of(state, &mut group);
        if let Some(bucket) = token_bucket(&mut group) {
            bucket.tokens = usage.bucket.balance(executor::now());
        }
        let keyspace_id = GroupId::of(&group).keyspace_value();
        ResourceGroup { ru_stats: with_stats.then_some(usage.consumption), keyspace_id, ..group }
    }

    /// Records a client's consumption in one group and grants its tokens. As in PD, a request of background work or
    /// for an unknown group gets no response.
    pub(crate) fn acquire(
        &self,
        state: &State,
        batch: &TokenBucketsRequest,
        request: &TokenBucketRequest,
    ) -> Option<TokenBucketResponse> {
        let id = GroupId::new(request.keyspace_id, &request.resource_group_name);
        let mut group = state.resource_group(&id).ok()?;
        let mut usage = self.of(state, &mut group);
        add_consumption(&mut usage.consumption, &request.consumption_since_last_request.unwrap_or_default());
        if request.is_background {
            return None;
        }
        let mut response = TokenBucketResponse {
            keyspace_id: id.keyspace_value(),
            resource_group_name: id.name,
            ..Default::default()
        };
        if let Some(token_bucket_request::Request::RuItems(items)) = &request.request {
            let units = items.request_r_u.iter().filter(|item| item.r#type == RequestUnitType::Ru as i32);
            let wanted = units.map(|item| item.value).sum();
            let period = Duration::from_millis(batch.target_request_period_ms);
            let grant = usage.bucket.acquire(executor::now(), batch.client_unique_id, wanted, period);
            // Report a fill rate of 0. The client adds the reported fill rate to the rate at which it releases the
            // granted tokens, and would exceed its share.
            let settings = TokenLimitSettings { fill_rate: 0, ..limit_of(&mut group) };
            response.granted_r_u_tokens.push(GrantedRuTokenBucket {
                r#type: RequestUnitType::Ru.into(),
                granted_tokens: Some(TokenBucket { settings: Some(settings), tokens: grant.tokens }),
                trickle_time_ms: i64::try_from(grant.trickle.as_millis()).unwrap_or(i64::MAX),
            });
        }
        Some(response)
    }
}

fn limit_of(group: &mut ResourceGroup) -> TokenLimitSettings {
    token_bucket(group).and_then(|bucket| bucket.settings).unwrap_or_default()
}

/// Saves the consumption of all groups periodically, until the term ends.
pub(crate) async fn save_consumption(leader_state: Rc<LeaderState>) {
    loop {
        executor::sleep(SAVE_INTERVAL).await;
        if leader_state.resource_usage.0.borrow().is_empty() {
            continue;
        }
        let save = |state: &mut State| {
            for (id, usage) in &*leader_state.resource_usage.0.borrow() {
                state.set_consumption(id, &usage.consumption);
            }
        };
        // The next round repeats a failed save.
        let _ = leader_state.write(save).await;
    }
}
