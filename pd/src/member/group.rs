//! A member's view of the group: the replicated membership combined with its own configuration.

use crate::config::{ANNOUNCED_HASH, ANNOUNCED_VERSION, PdConfig};
use crate::raft::{MemberRecord, MemberRole, Roster, bare};
use base::{ClusterId, hash};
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
    own: MemberInfo,
    /// Sorted by name.
    pub(crate) members: Vec<MemberInfo>,
    //RENAME number id
    pub(crate) number: u64,
}

/// This member's identity, and the URLs of other members that it knows from outside the log.
#[derive(Clone, Debug)]
//RENAME Known LocalInfo
pub(crate) struct Known {
    pub(crate) own_id: u64,
    pub(crate) name: String,
    pub(crate) url: String,
    /// For each member, a URL hint and the membership's URL at start-up. The hint applies until the latter changes.
    //RENAME hints url_hints
    pub(crate) hints: BTreeMap<u64, (String, String)>,
}

/// The reason a member cannot start in the configured group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// This member's name is missing from the initial cluster.
    #[error("the initial cluster has no member named {0}; check --name and --initial-cluster")]
    NotAMember(String),
    /// Two initial members have the same name.
    #[error("the initial cluster names {0} twice")]
    //RENAME Twice DuplicateName
    Twice(String),
    /// The number of initial members is unsupported. An even number tolerates no more failures than one member fewer.
    #[error("the initial cluster must have 1, 3 or 5 members, not {0}")]
    Size(usize),
    /// The member was removed, and its id cannot be reused.
    #[error("this member was removed from its group; to rejoin, start it with an empty data directory and --join")]
    Removed,
    /// The data directory is empty, but the group was bootstrapped with this member.
    #[error(
        "this member has lost its data: its data directory is empty but the group is already bootstrapped; remove it from the group, then start it with --join"
    )]
    LostData,
    /// The data directory belongs to another group or member.
    #[error("the data directory belongs to a group of {stored}, not of {given}")]
    OtherGroup {
        /// The member names in the data directory.
        stored: String,
        /// The member names in the configuration.
        given: String,
    },
}

/// The initial group, as configured by `initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
//RENAME Initial InitialCluster
pub(crate) struct Initial {
    pub(crate) own_id: u64,
    //RENAME number group_id
    pub(crate) number: u64,
    /// Ids, names and URLs, sorted by name.
    pub(crate) members: Vec<(u64, String, String)>,
}

impl Initial {
    /// Builds the initial group from the configuration. All ids are derived from the member names.
    ///
    /// # Errors
    /// [`GroupError`] if the configuration is invalid.
    //RENAME named from_config
    pub(crate) fn named(config: &PdConfig) -> Result<Initial, GroupError> {
        let mut names: Vec<&str> = config.initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(GroupError::Twice(pair[0].to_owned()));
        }
        if !matches!(names.len(), 1 | 3 | 5) {
            return Err(GroupError::Size(names.len()));
        }
        let group_id = number_of(&names);
        let id_of = |name: &str| hash::fold_bytes(group_id, name.as_bytes()) | 1;
        let member = |(name, url): &(String, String)| (id_of(name), name.clone(), full(url, config));
        let mut members: Vec<_> = config.initial_cluster.iter().map(member).collect();
        members.sort_unstable_by(|a, b| a.1.cmp(&b.1));
        if !names.contains(&config.name.as_str()) {
            return Err(GroupError::NotAMember(config.name.clone()));
        }
        Ok(Initial { own_id: id_of(&config.name), number: group_id, members })
    }

    /// Returns the initial membership, all voters. Each member publishes its URL once there is a leader.
    //RENAME roster membership
    pub(crate) fn roster(&self) -> Roster {
        let voter = |(id, name, _): &(u64, String, String)| MemberRecord {
            id: *id,
            role: MemberRole::Voter,
            name: name.clone(),
            url: String::new(),
        };
        Roster::new(self.number, self.members.iter().map(voter).collect(), Vec::new())
    }

    /// Rejects the data directory of another group or another member.
    ///
    /// # Errors
    /// [`GroupError::OtherGroup`].
    pub(crate) fn check(&self, own_id: u64, stored: &Roster) -> Result<(), GroupError> {
        if self.number == stored.group && self.own_id == own_id {
            return Ok(());
        }
        let given = self.members.iter().map(|(_, name, _)| name.as_str()).collect::<Vec<_>>();
        Err(GroupError::OtherGroup { stored: names(stored), given: given.join(", ") })
    }
}

/// Returns the sorted member names, separated by commas.
//RENAME names member_names
pub(crate) fn names(membership: &Roster) -> String {
    let mut names: Vec<&str> = membership.members().iter().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    names.join(", ")
}

//RENAME number_of group_id_from_names
fn number_of(sorted_names: &[&str]) -> u64 {
    sorted_names.iter().fold(0x5044_4752, |hash, name| hash::fold_bytes(hash, name.as_bytes()))
}

/// Derives the id of a group bootstrapped with one member from the cluster id. It is also that member's id.
//RENAME number_alone single_member_group_id
pub(crate) fn number_alone(cluster_id: ClusterId) -> u64 {
    hash::mix64(cluster_id.0) | 1
}

/// Derives the group id for a data directory that predates conf changes and stores none.
//RENAME number_of_old legacy_group_id
pub(crate) fn number_of_old(membership: &Roster, cluster_id: ClusterId) -> u64 {
    if membership.members().len() == 1 {
        return number_alone(cluster_id);
    }
    let mut names: Vec<&str> = membership.members().iter().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    number_of(&names)
}

impl Known {
    /// Combines the replicated membership with the local information.
    pub(crate) fn group(&self, membership: &Roster) -> Group {
        let url = |record: &MemberRecord| match self.hints.get(&record.id) {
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
        Group { own_id: self.own_id, own: own.unwrap_or_else(removed), members, number: membership.group }
    }
}

impl Group {
    pub(crate) fn own(&self) -> &MemberInfo {
        &self.own
    }

    pub(crate) fn find(&self, id: u64) -> Option<&MemberInfo> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the member with this URL. The scheme is optional.
    //RENAME at find_by_url
    pub(crate) fn at(&self, url: &str) -> Option<&MemberInfo> {
        self.members.iter().find(|member| bare(&member.url) == bare(url))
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
//RENAME full with_scheme
pub(crate) fn full(url: &str, config: &PdConfig) -> String {
    if url.contains("://") { url.trim_end_matches('/').to_owned() } else { format!("{}://{url}", scheme(config)) }
}

/// Returns the scheme to advertise. Some stock clients choose TLS by it; the others accept either.
pub(crate) fn scheme(config: &PdConfig) -> &'static str {
    if config.server.tls.is_some() { "https" } else { "http" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::MemberChange;

    fn config(name: &str, members: &[&str]) -> PdConfig {
        let member = |(at, name): (usize, &&str)| ((*name).to_owned(), format!("10.0.0.{at}:2379"));
        let initial_cluster = members.iter().enumerate().map(member).collect();
        PdConfig { name: name.to_owned(), initial_cluster, ..PdConfig::default() }
    }

    //RENAME known local_info
    fn known(initial: &Initial, name: &str, url: &str) -> Known {
        let hints = initial.members.iter().map(|(id, _, url)| (*id, (url.clone(), String::new()))).collect();
        Known { own_id: initial.own_id, name: name.into(), url: url.into(), hints }
    }

    #[test]
    fn all_members_derive_the_same_group() {
        let a = Initial::named(&config("a", &["a", "b", "c"])).expect("a group");
        let b = Initial::named(&config("b", &["c", "a", "b"])).expect("a group");
        assert_eq!((a.number, a.roster()), (b.number, b.roster()));
        let group = known(&a, "a", "http://x:1").group(&a.roster());
        assert_eq!((group.own().name.as_str(), group.own().url.as_str()), ("a", "http://x:1"));
        assert_ne!(a.number, Initial::named(&config("a", &["a", "b", "d"])).expect("a group").number);
        assert_eq!(group.at("10.0.0.1:2379/").map(|member| member.name.as_str()), Some("b"));
    }

    #[test]
    fn url_update_after_start_overrides_the_flags() {
        let initial = Initial::named(&config("a", &["a", "b", "c"])).expect("a group");
        let (local, mut membership) = (known(&initial, "a", "http://x:1"), initial.roster());
        let id = initial.members[1].0;
        let url = |membership: &Roster| local.group(membership).find(id).map(|member| member.url.clone());
        assert_eq!(url(&membership).as_deref(), Some("http://10.0.0.1:2379"));
        let moved = MemberChange::Describe { id, name: "b".into(), url: "http://10.0.0.9:2379".into() };
        membership.apply(&moved).expect("a member");
        assert_eq!(url(&membership).as_deref(), Some("http://10.0.0.9:2379"));
    }

    #[test]
    fn invalid_groups_are_rejected() {
        let named = |name: &str, members: &[&str]| Initial::named(&config(name, members)).err();
        assert_eq!(named("d", &["a", "b", "c"]), Some(GroupError::NotAMember("d".into())));
        assert_eq!(named("a", &["a", "b", "a"]), Some(GroupError::Twice("a".into())));
        assert_eq!(named("a", &["a", "b"]), Some(GroupError::Size(2)));
        let group = Initial::named(&config("a", &["a", "b", "c"])).expect("a group");
        let other = Initial::named(&config("a", &["a", "b", "d"])).expect("a group");
        assert_eq!(group.check(group.own_id, &group.roster()), Ok(()));
        assert!(group.check(group.members[1].0, &group.roster()).is_err());
        assert!(group.check(group.own_id, &other.roster()).is_err());
    }

    #[test]
    fn legacy_data_directories_keep_their_group_id() {
        let initial = Initial::named(&config("a", &["a", "b", "c"])).expect("a group");
        let mut membership = initial.roster();
        membership.group = 0;
        assert_eq!(number_of_old(&membership, ClusterId(5)), initial.number);
        let alone = MemberRecord { id: 3, role: MemberRole::Voter, name: "pd".into(), url: String::new() };
        let membership = Roster::new(0, vec![alone], Vec::new());
        assert_eq!(number_of_old(&membership, ClusterId(5)), number_alone(ClusterId(5)));
    }
}
