//! A member's view of the group: the replicated membership combined with its own configuration.

use crate::config::{ANNOUNCED_HASH, ANNOUNCED_VERSION, PdConfig};
use crate::error::GroupError;
use base::{ClusterId, hash};
use pd_core::raft::{MEMBERS_MAX, MemberRecord, MemberRole, Membership, strip_scheme};
use proto::{etcdserverpb, pdpb};
use std::collections::BTreeMap;

/// A member as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberInfo {
    pub(crate) id: u64,
    pub(crate) role: MemberRole,
    /// Empty until the member's first start.
    pub(crate) name: String,
    /// `http://host:port`, used by both clients and other members.
    pub(crate) url: String,
}

/// The members, including this one unless it was removed.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) own_id: u64,
    pub(crate) own: MemberInfo,
    /// Sorted by name.
    pub(crate) members: Vec<MemberInfo>,
    pub(crate) id: u64,
}

/// This member's identity, and the URLs of other members that it knows from outside the log.
#[derive(Clone, Debug)]
pub(crate) struct LocalInfo {
    pub(crate) own_id: u64,
    pub(crate) name: String,
    pub(crate) url: String,
    /// For each member id: a URL learned outside the log, such as from `--initial-cluster`, and the URL that the
    /// membership had for that member at start-up. The first is used as long as the membership still has the second.
    pub(crate) url_hints: BTreeMap<u64, (String, String)>,
}

/// The initial group, as configured by `initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InitialCluster {
    pub(crate) own_id: u64,
    pub(crate) group_id: u64,
    /// Ids, names and URLs, sorted by name.
    pub(crate) members: Vec<(u64, String, String)>,
}

impl InitialCluster {
    /// Builds the initial group from the configuration. All ids are derived from the member names.
    pub(crate) fn from_config(config: &PdConfig) -> Result<InitialCluster, GroupError> {
        let mut names: Vec<&str> = config.initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(GroupError::DuplicateName(pair[0].to_owned()));
        }
        if names.len() > MEMBERS_MAX {
            return Err(GroupError::Size(names.len()));
        }
        let group_id = group_id_from_names(&names);
        // `| 1` keeps the id from being 0, which Raft reserves.
        let id_of = |name: &str| hash::fold_bytes(group_id, name.as_bytes()) | 1;
        let member = |(name, url): &(String, String)| (id_of(name), name.clone(), with_scheme(url, config));
        let mut members: Vec<_> = config.initial_cluster.iter().map(member).collect();
        members.sort_unstable_by(|a, b| a.1.cmp(&b.1));
        if !names.contains(&config.name.as_str()) {
            return Err(GroupError::NotAMember(config.name.clone()));
        }
        Ok(InitialCluster { own_id: id_of(&config.name), group_id, members })
    }

    /// Returns the initial membership, all voters. Each member publishes its URL once there is a leader.
    pub(crate) fn membership(&self) -> Membership {
        let voter = |(id, name, _): &(u64, String, String)| MemberRecord {
            id: *id,
            role: MemberRole::Voter,
            name: name.clone(),
            url: String::new(),
        };
        Membership::new(self.group_id, self.members.iter().map(voter).collect(), Vec::new())
    }

    /// Rejects the data directory of another group or another member. A group that was forced from this one passes.
    pub(crate) fn check(&self, own_id: u64, stored: &Membership) -> Result<(), GroupError> {
        if self.group_id == stored.group && self.own_id == own_id || stored.was_removed(self.group_id) {
            return Ok(());
        }
        let given = self.members.iter().map(|(_, name, _)| name.as_str()).collect::<Vec<_>>();
        Err(GroupError::OtherGroup { stored: member_names(stored), given: given.join(", ") })
    }
}

/// Returns the sorted member names, separated by commas.
pub(crate) fn member_names(membership: &Membership) -> String {
    sorted_names(membership).join(", ")
}

fn sorted_names(membership: &Membership) -> Vec<&str> {
    let mut names: Vec<&str> = membership.members().iter().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    names
}

fn group_id_from_names(sorted_names: &[&str]) -> u64 {
    // The seed of the hash is "PDGR" in ASCII.
    sorted_names.iter().fold(0x5044_4752, |hash, name| hash::fold_bytes(hash, name.as_bytes()))
}

/// Derives the id of a group bootstrapped with one member from the cluster id. It is also that member's id.
pub(crate) fn single_member_group_id(cluster_id: ClusterId) -> u64 {
    hash::mix64(cluster_id.0) | 1
}

/// Derives the group id for a data directory that predates conf changes and stores none.
pub(crate) fn legacy_group_id(membership: &Membership, cluster_id: ClusterId) -> u64 {
    if membership.members().len() == 1 {
        return single_member_group_id(cluster_id);
    }
    group_id_from_names(&sorted_names(membership))
}

impl LocalInfo {
    /// Combines the replicated membership with the local information.
    pub(crate) fn group(&self, membership: &Membership) -> Group {
        let url = |record: &MemberRecord| match self.url_hints.get(&record.id) {
            Some((hint, url_at_start)) if *url_at_start == record.url => hint.clone(),
            _ => record.url.clone(),
        };
        let info = |record: &MemberRecord| {
            let is_own = record.id == self.own_id;
            let name = if is_own { self.name.clone() } else { record.name.clone() };
            let url = if is_own { self.url.clone() } else { url(record) };
            MemberInfo { id: record.id, role: record.role, name, url }
        };
        let mut members: Vec<MemberInfo> = membership.members().iter().map(info).collect();
        members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
        let own = members.iter().find(|member| member.id == self.own_id).cloned();
        let removed = || {
            let (name, url) = (self.name.clone(), self.url.clone());
            MemberInfo { id: self.own_id, role: MemberRole::Learner, name, url }
        };
        Group { own_id: self.own_id, own: own.unwrap_or_else(removed), members, id: membership.group }
    }
}

impl Group {
    pub(crate) fn find(&self, id: u64) -> Option<&MemberInfo> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the member with this URL. The scheme is optional.
    pub(crate) fn find_by_url(&self, url: &str) -> Option<&MemberInfo> {
        self.members.iter().find(|member| strip_scheme(&member.url) == strip_scheme(url))
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = &MemberInfo> {
        self.members.iter().filter(|member| member.id != self.own_id)
    }
}

impl MemberInfo {
    /// Converts to the form of GetMembers. There is no peer port, but etcd clients expect `peer_urls` to be set.
    pub(crate) fn to_pd(&self) -> pdpb::Member {
        pdpb::Member {
            name: self.name.clone(),
            member_id: self.id,
            peer_urls: vec![self.url.clone()],
            client_urls: self.client_urls(),
            binary_version: ANNOUNCED_VERSION.to_owned(),
            git_hash: ANNOUNCED_HASH.to_owned(),
            ..pdpb::Member::default()
        }
    }

    /// Converts to the form of etcd's MemberList.
    pub(crate) fn to_etcd(&self) -> etcdserverpb::Member {
        etcdserverpb::Member {
            id: self.id,
            name: self.name.clone(),
            peer_urls: vec![self.url.clone()],
            client_urls: self.client_urls(),
            is_learner: self.role != MemberRole::Voter,
        }
    }

    /// Returns no URL for a member that has never started, so that clients do not try it.
    pub(crate) fn client_urls(&self) -> Vec<String> {
        if self.name.is_empty() { Vec::new() } else { vec![self.url.clone()] }
    }
}

/// Adds the scheme of this member's port to a URL that lacks one.
pub(crate) fn with_scheme(url: &str, config: &PdConfig) -> String {
    if url.contains("://") { url.trim_end_matches('/').to_owned() } else { format!("{}://{url}", scheme(config)) }
}

/// Returns the scheme to advertise. Some stock clients choose TLS by it; the others accept either.
pub(crate) fn scheme(config: &PdConfig) -> &'static str {
    if config.server.tls.is_some() { "https" } else { "http" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pd_core::raft::MemberChange;

    fn config(name: &str, members: &[&str]) -> PdConfig {
        let member = |(at, name): (usize, &&str)| ((*name).to_owned(), format!("10.0.0.{at}:2379"));
        let initial_cluster = members.iter().enumerate().map(member).collect();
        PdConfig { name: name.to_owned(), initial_cluster, ..PdConfig::default() }
    }

    fn local_info(initial: &InitialCluster, name: &str, url: &str) -> LocalInfo {
        let hints = initial.members.iter().map(|(id, _, url)| (*id, (url.clone(), String::new()))).collect();
        LocalInfo { own_id: initial.own_id, name: name.into(), url: url.into(), url_hints: hints }
    }

    #[test]
    fn all_members_derive_the_same_group() {
        let a = InitialCluster::from_config(&config("a", &["a", "b", "c"])).expect("a group");
        let b = InitialCluster::from_config(&config("b", &["c", "a", "b"])).expect("a group");
        assert_eq!((a.group_id, a.membership()), (b.group_id, b.membership()));
        let group = local_info(&a, "a", "http://x:1").group(&a.membership());
        assert_eq!((group.own.name.as_str(), group.own.url.as_str()), ("a", "http://x:1"));
        assert_ne!(a.group_id, InitialCluster::from_config(&config("a", &["a", "b", "d"])).expect("a group").group_id);
        assert_eq!(group.find_by_url("10.0.0.1:2379/").map(|member| member.name.as_str()), Some("b"));
    }

    #[test]
    fn url_update_after_start_overrides_the_flags() {
        let initial = InitialCluster::from_config(&config("a", &["a", "b", "c"])).expect("a group");
        let (local, mut membership) = (local_info(&initial, "a", "http://x:1"), initial.membership());
        let id = initial.members[1].0;
        let url = |membership: &Membership| local.group(membership).find(id).map(|member| member.url.clone());
        assert_eq!(url(&membership).as_deref(), Some("http://10.0.0.1:2379"));
        let moved = MemberChange::Update { id, name: "b".into(), url: "http://10.0.0.9:2379".into() };
        membership.apply(&moved).expect("a member");
        assert_eq!(url(&membership).as_deref(), Some("http://10.0.0.9:2379"));
    }

    #[test]
    fn invalid_groups_are_rejected() {
        let named = |name: &str, members: &[&str]| InitialCluster::from_config(&config(name, members)).err();
        assert_eq!(named("d", &["a", "b", "c"]), Some(GroupError::NotAMember("d".into())));
        assert_eq!(named("a", &["a", "b", "a"]), Some(GroupError::DuplicateName("a".into())));
        assert_eq!(named("a", &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"]), Some(GroupError::Size(10)));
        let group = InitialCluster::from_config(&config("a", &["a", "b", "c"])).expect("a group");
        let other = InitialCluster::from_config(&config("a", &["a", "b", "d"])).expect("a group");
        assert_eq!(group.check(group.own_id, &group.membership()), Ok(()));
        assert!(group.check(group.members[1].0, &group.membership()).is_err());
        assert!(group.check(group.own_id, &other.membership()).is_err());
    }

    #[test]
    fn legacy_data_directories_keep_their_group_id() {
        let initial = InitialCluster::from_config(&config("a", &["a", "b", "c"])).expect("a group");
        let mut membership = initial.membership();
        membership.group = 0;
        assert_eq!(legacy_group_id(&membership, ClusterId(5)), initial.group_id);
        let alone = MemberRecord { id: 3, role: MemberRole::Voter, name: "pd".into(), url: String::new() };
        let membership = Membership::new(0, vec![alone], Vec::new());
        assert_eq!(legacy_group_id(&membership, ClusterId(5)), single_member_group_id(ClusterId(5)));
    }
}
