//! The `resource_manager.ResourceManager` service: resource groups and their tokens.

use super::LeaderState;
use pd_core::resource::{Bucket, add_consumption};
use pd_core::state::{ResourceGroupError, State, token_bucket};
use prost::Message as _;
use proto::resource_manager::*;
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The interval at which consumption is saved. A change of the leader loses the reports since the last save.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// PD's response to a change.
const SUCCESS: &str = "Success!";

/// The usage of the groups that clients have accessed in this term.
#[derive(Default)]
pub(super) struct UsageTable(BTreeMap<String, Usage>);

struct Usage {
    bucket: Bucket,
    consumption: Consumption,
}

impl UsageTable {
    /// Returns the usage of a group, with the group's current limit applied.
    fn of(&mut self, state: &State, group: &mut ResourceGroup) -> &mut Usage {
        let (limit, now) = (limit_of(group).into(), executor::now());
        let create = || Usage { bucket: Bucket::new(limit, now), consumption: state.consumption(&group.name) };
        let usage = self.0.entry(group.name.clone()).or_insert_with(create);
        usage.bucket.set_limit(limit, now);
        usage
    }
}

fn limit_of(group: &mut ResourceGroup) -> TokenLimitSettings {
    token_bucket(group).and_then(|bucket| bucket.settings).unwrap_or_default()
}

impl LeaderState {
    /// Saves the consumption of all groups periodically, until the term ends.
    pub(crate) async fn save_consumption(self: Rc<Self>) {
        loop {
            executor::sleep(SAVE_INTERVAL).await;
            if self.resource_usage.borrow().0.is_empty() {
                continue;
            }
            let save = |state: &mut State| {
                for (name, usage) in &self.resource_usage.borrow().0 {
                    state.set_consumption(name, &usage.consumption);
                }
            };
            // The next round repeats a failed save.
            let _ = self.write(save).await;
        }
    }
}

pub(super) struct ResourceManagerHandler(pub(super) Rc<LeaderState>);

impl ResourceManagerHandler {
    /// Adds the current tokens to a group's settings, and its consumption if `with_stats` is set.
    fn describe(&self, state: &State, mut group: ResourceGroup, with_stats: bool) -> ResourceGroup {
        let mut table = self.0.resource_usage.borrow_mut();
        let usage = table.of(state, &mut group);
        if let Some(bucket) = token_bucket(&mut group) {
            bucket.tokens = usage.bucket.balance(executor::now());
        }
        ResourceGroup { ru_stats: with_stats.then_some(usage.consumption), ..group }
    }

    /// Stores a group's settings, and adds the request's tokens to its bucket.
    async fn put(
        &self,
        request: PutResourceGroupRequest,
        must_exist: bool,
    ) -> Result<PutResourceGroupResponse, Status> {
        self.0.check_serving()?;
        let mut group = request.group.ok_or(ResourceGroupError::Invalid)?;
        self.0.check_size(group.encoded_len())?;
        let command = |state: &mut State| {
            if must_exist {
                state.resource_group(&group.name)?;
            }
            state.put_resource_group(group.clone())?;
            let tokens = token_bucket(&mut group).map_or(0.0, |bucket| bucket.tokens);
            self.0.resource_usage.borrow_mut().of(state, &mut group).bucket.deposit(tokens);
            Ok::<(), ResourceGroupError>(())
        };
        self.0.write(command).await??;
        Ok(PutResourceGroupResponse { error: None, body: SUCCESS.to_owned() })
    }

    /// Records a client's consumption in one group and grants its tokens. As in PD, a request of background work or
    /// for an unknown group gets no response.
    fn acquire(
        &self,
        state: &State,
        batch: &TokenBucketsRequest,
        request: &TokenBucketRequest,
    ) -> Option<TokenBucketResponse> {
        let mut group = state.resource_group(&request.resource_group_name).ok()?;
        let mut table = self.0.resource_usage.borrow_mut();
        let usage = table.of(state, &mut group);
        add_consumption(&mut usage.consumption, &request.consumption_since_last_request.unwrap_or_default());
        if request.is_background {
            return None;
        }
        let mut response = TokenBucketResponse { resource_group_name: group.name.clone(), ..Default::default() };
        if let Some(token_bucket_request::Request::RuItems(items)) = &request.request {
            let wanted = items.request_r_u.iter().map(|item| item.value).sum();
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

impl ResourceManager for ResourceManagerHandler {
    async fn list_resource_groups(
        &self,
        _: CallContext,
        request: ListResourceGroupsRequest,
    ) -> Result<ListResourceGroupsResponse, Status> {
        let list = |state: &State| {
            state
                .resource_groups()
                .into_iter()
                .map(|group| self.describe(state, group, request.with_ru_stats))
                .collect()
        };
        Ok(ListResourceGroupsResponse { error: None, groups: self.0.read(list).await? })
    }

    async fn get_resource_group(
        &self,
        _: CallContext,
        request: GetResourceGroupRequest,
    ) -> Result<GetResourceGroupResponse, Status> {
        let get = |state: &State| {
            let group = state.resource_group(&request.resource_group_name);
            group.map(|group| self.describe(state, group, request.with_ru_stats))
        };
        Ok(GetResourceGroupResponse { error: None, group: Some(self.0.read(get).await??) })
    }

    /// Replaces an existing group, as PD does: TiDB repeats the call when it retries a DDL job.
    async fn add_resource_group(
        &self,
        _: CallContext,
        request: PutResourceGroupRequest,
    ) -> Result<PutResourceGroupResponse, Status> {
        self.put(request, false).await
    }

    async fn modify_resource_group(
        &self,
        _: CallContext,
        request: PutResourceGroupRequest,
    ) -> Result<PutResourceGroupResponse, Status> {
        self.put(request, true).await
    }

    async fn delete_resource_group(
        &self,
        _: CallContext,
        request: DeleteResourceGroupRequest,
    ) -> Result<DeleteResourceGroupResponse, Status> {
        self.0.check_serving()?;
        let name = &request.resource_group_name;
        let command = |state: &mut State| {
            state.delete_resource_group(name).map(|()| self.0.resource_usage.borrow_mut().0.remove(name))
        };
        self.0.write(command).await??;
        Ok(DeleteResourceGroupResponse { error: None, body: SUCCESS.to_owned() })
    }

    async fn acquire_token_buckets(
        &self,
        _: CallContext,
        mut requests: Inbound<TokenBucketsRequest>,
        outbound: Outbound<TokenBucketsResponse>,
    ) -> Result<(), Status> {
        while let Some(batch) = requests.next().await? {
            let mut responses = Vec::new();
            for request in &batch.requests {
                responses.extend(self.0.read(|state| self.acquire(state, &batch, request)).await?);
                executor::yield_now().await;
            }
            outbound.send(&TokenBucketsResponse { error: None, responses }).await?;
        }
        Ok(())
    }
}
