//! The gRPC methods that every member serves: the member list, the leader, and etcd's status.

use super::Member;
use super::conf_change::from_wire;
use super::group::MemberInfo;
use base::Instant;
use bytes::Bytes;
use pd_core::raft::MemberRecord;
use proto::etcdserverpb::{self as etcd, Cluster, Maintenance, MaintenanceClient};
use proto::memberpb::{self, MemberAction, MemberRequest};
use proto::pdpb::{self, ServiceMode};
use proto::rpc::{self, CallContext, Status};
use std::rc::Rc;
use std::time::Duration;

/// The etcd release whose API is implemented.
const ETCD_VERSION: &str = "3.5.0";

/// A leader silent for this many ticks may be dead.
const LEADER_SILENCE_TICKS: u32 = 4;
/// How long GetMembers waits for a leader, and how often it checks.
const LEADER_WAIT: Duration = Duration::from_millis(900);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Member {
    /// Returns the leader, if known. Returns this member only while it is serving.
    pub(crate) fn leader(&self) -> Option<MemberInfo> {
        let group = self.group();
        if self.serving_term().is_some() {
            return Some(group.own.clone());
        }
        let leader = self.node.borrow().leader().filter(|leader| *leader != group.own_id)?;
        group.find(leader).cloned()
    }

    /// Returns the leader's id if it is another member, and one that was heard from recently.
    pub(super) fn live_leader(&self) -> Option<u64> {
        let silence = self.config.raft_tick * LEADER_SILENCE_TICKS;
        self.node.borrow().leader().filter(|id| *id != self.own_id() && self.has_contact(*id, silence))
    }

    /// Handles a unary method that every member serves. Returns `None` for a method that needs the leader.
    pub(super) fn handle_local_method(
        self: &Rc<Self>,
        service: &str,
        method: &str,
    ) -> Option<rpc::LocalFuture<Result<Bytes, Status>>> {
        if service != pdpb::PD_NAME {
            return None;
        }
        match method {
            "GetMembers" => {
                let member = Rc::clone(self);
                Some(Box::pin(async move {
                    member.wait_for_leader().await;
                    member.get_members().map(|response| rpc::encode(&response))
                }))
            }
            "GetClusterInfo" => {
                Some(Box::pin(std::future::ready(self.get_cluster_info().map(|response| rpc::encode(&response)))))
            }
            _ => None,
        }
    }

    /// Waits briefly for a leader that serves. A client that is given a dead leader, or none, sleeps for a second before
    /// it retries, and an election is faster than that. `tikv-client` does worse with a leader that is stepping down: it
    /// connects, fails all timestamp requests of the next second, and abandons their transactions with the locks held.
    async fn wait_for_leader(&self) {
        let deadline = executor::now() + LEADER_WAIT;
        while !self.is_stopping() && self.serving_term().is_none() && executor::now() < deadline {
            if let Some(leader) = self.live_leader()
                && self.may_be_serving(leader, deadline).await
                && self.live_leader() == Some(leader)
            {
                return;
            }
            executor::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Asks `leader` whether it serves. A leader that is too slow or too distant to respond in time is assumed to.
    async fn may_be_serving(&self, leader: u64, deadline: Instant) -> bool {
        let Some(channel) = self.raft_client.channel(leader) else { return true };
        let (client, request) = (MaintenanceClient::new(channel), etcd::StatusRequest::default());
        let limit = (self.config.raft_tick * LEADER_SILENCE_TICKS).min(deadline.since(executor::now()));
        match executor::timeout(limit, client.status(CallContext::default(), &request)).await {
            Ok(status) => status.is_ok_and(|status| status.leader == leader),
            Err(_) => true,
        }
    }

    fn header(&self) -> Result<Option<pdpb::ResponseHeader>, Status> {
        let cluster_id = self.cluster_id().0;
        if cluster_id == 0 || self.is_stopping() {
            return Err(Status::unavailable("server not started"));
        }
        Ok(Some(pdpb::ResponseHeader { cluster_id, error: None }))
    }

    fn get_members(&self) -> Result<pdpb::GetMembersResponse, Status> {
        let leader = self.leader().map(|leader| self.to_pd(&leader));
        Ok(pdpb::GetMembersResponse {
            header: self.header()?,
            members: self.group().members.iter().map(|member| self.to_pd(member)).collect(),
            leader: leader.clone(),
            etcd_leader: leader,
            ..pdpb::GetMembersResponse::default()
        })
    }

    fn to_pd(&self, member: &MemberInfo) -> pdpb::Member {
        let leader_priority = self.leader_priority(member.id);
        pdpb::Member { deploy_path: self.deploy_path(member.id), leader_priority, ..member.to_pd() }
    }

    /// Returns the data directory of member `id`, which is known only for this member.
    pub(super) fn deploy_path(&self, id: u64) -> String {
        if id == self.own_id() { self.config.data_dir.display().to_string() } else { String::new() }
    }

    fn get_cluster_info(&self) -> Result<pdpb::GetClusterInfoResponse, Status> {
        Ok(pdpb::GetClusterInfoResponse {
            header: self.header()?,
            service_modes: vec![ServiceMode::PdSvcMode.into()],
            tso_urls: Vec::new(),
        })
    }

    pub(super) fn etcd_header(&self) -> Result<Option<etcd::ResponseHeader>, Status> {
        let cluster_id = self.header()?.map_or(0, |header| header.cluster_id);
        let node = self.node.borrow();
        Ok(Some(etcd::ResponseHeader {
            cluster_id,
            member_id: self.own_id(),
            revision: node.state().space().revision(),
            raft_term: node.term(),
        }))
    }
}

/// Handles the subset of etcd's `Cluster` and `Maintenance` services that clients use.
pub(super) struct EtcdStatus(pub(super) Rc<Member>);

impl EtcdStatus {
    /// Executes a membership change. Returns the affected member's id and the resulting member list.
    async fn change(&self, action: MemberAction, id: u64, urls: Vec<String>) -> Result<(u64, MemberList), Status> {
        if urls.len() > 1 {
            return Err(Status::invalid_argument("a member has one URL, but peer_urls has several"));
        }
        let url = urls.into_iter().next().unwrap_or_default();
        let request = MemberRequest { action: action.into(), id, name: String::new(), url, hops: 0 };
        let response = self.0.change_members(request).await?;
        let info = |record: &memberpb::MemberRecord| {
            let MemberRecord { id, role, name, url } = from_wire(record)?;
            Some(MemberInfo { id, role, name, url }.to_etcd())
        };
        let members = response.members.iter().filter_map(info).collect();
        Ok((response.id, MemberList { header: self.0.etcd_header()?, members }))
    }
}

/// The fields common to etcd's membership responses.
struct MemberList {
    header: Option<etcd::ResponseHeader>,
    members: Vec<etcd::Member>,
}

impl Cluster for EtcdStatus {
    async fn member_list(
        &self,
        _cx: CallContext,
        _: etcd::MemberListRequest,
    ) -> Result<etcd::MemberListResponse, Status> {
        let members = self.0.group().members.iter().map(MemberInfo::to_etcd).collect();
        Ok(etcd::MemberListResponse { header: self.0.etcd_header()?, members })
    }

    async fn member_add(
        &self,
        _cx: CallContext,
        request: etcd::MemberAddRequest,
    ) -> Result<etcd::MemberAddResponse, Status> {
        let action = if request.is_learner { MemberAction::AddLearner } else { MemberAction::Add };
        let (id, MemberList { header, members }) = self.change(action, 0, request.peer_urls).await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(etcd::MemberAddResponse { header, member, members })
    }

    async fn member_remove(
        &self,
        _cx: CallContext,
        request: etcd::MemberRemoveRequest,
    ) -> Result<etcd::MemberRemoveResponse, Status> {
        let (_, MemberList { header, members }) = self.change(MemberAction::Remove, request.id, Vec::new()).await?;
        Ok(etcd::MemberRemoveResponse { header, members })
    }

    async fn member_update(
        &self,
        _cx: CallContext,
        request: etcd::MemberUpdateRequest,
    ) -> Result<etcd::MemberUpdateResponse, Status> {
        let (_, MemberList { header, members }) =
            self.change(MemberAction::Update, request.id, request.peer_urls).await?;
        Ok(etcd::MemberUpdateResponse { header, members })
    }

    async fn member_promote(
        &self,
        _cx: CallContext,
        request: etcd::MemberPromoteRequest,
    ) -> Result<etcd::MemberPromoteResponse, Status> {
        let (_, MemberList { header, members }) = self.change(MemberAction::Promote, request.id, Vec::new()).await?;
        Ok(etcd::MemberPromoteResponse { header, members })
    }
}

impl Maintenance for EtcdStatus {
    async fn status(&self, _cx: CallContext, _: etcd::StatusRequest) -> Result<etcd::StatusResponse, Status> {
        let header = self.0.etcd_header()?;
        let leader = self.0.leader().map_or(0, |leader| leader.id);
        let node = self.0.node.borrow();
        let bytes = i64::try_from(node.state().space().bytes()).unwrap_or(i64::MAX);
        Ok(etcd::StatusResponse {
            header,
            version: ETCD_VERSION.to_owned(),
            db_size: bytes,
            db_size_in_use: bytes,
            leader,
            raft_index: node.applied().index,
            raft_term: node.term(),
            raft_applied_index: node.applied().index,
            ..etcd::StatusResponse::default()
        })
    }
}
