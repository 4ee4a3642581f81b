//! The replicated membership of the PD group. Members that have applied the same entries agree on it.
//!
//! ```text
//!   (none) ──add──▶ learner ──promote──▶ voter
//!                      │                   │
//!                      └──────remove───────┴──▶ removed: its id is never reused
//! ```
//!
//! Changes are made one at a time, and a member votes only after it has caught up. Adding a member that is empty or
//! never starts therefore does not affect the quorum.

use crate::kv::{take_bytes, take_u64};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use proto::metapb::{self, PeerRole};
use proto::raft_cmdpb::ChangePeerRequest;
use raftstore::eraftpb::ConfChangeV2;

/// Maximum number of members, learners included. More would only slow down writes.
pub const MEMBERS_MAX: usize = 9;
/// Maximum number of removed ids kept; the oldest is dropped. A removed member whose id was dropped can no longer get a
/// confirmation of its removal, but it cannot win an election either.
const REMOVED_MAX: usize = 1024;

/// A member's role in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// Votes and counts towards the quorum.
    Voter,
    /// Receives the log but does not vote.
    Learner,
    /// A learner that is promoted as soon as it has caught up.
    Joining,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct MemberRecord {
    /// The member id, which is never reused.
    pub id: u64,
    pub role: MemberRole,
    /// The member's name; empty until its first start.
    pub name: String,
    /// `http(s)://host:port`; empty until the member has published it.
    pub url: String,
}

/// The current and the removed members of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The group id. It is unique to the group and never changes.
    pub group: u64,
    members: Vec<MemberRecord>,
    removed: Vec<u64>,
}

/// A membership change, replicated as a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum MemberChange {
    /// Adds a learner.
    Add {
        id: u64,
        /// The member's name; may be empty.
        name: String,
        url: String,
        /// Whether to promote the learner once it has caught up.
        joining: bool,
    },
    /// Promotes a learner to voter.
    Promote {
        id: u64,
    },
    Remove {
        id: u64,
    },
    /// Updates a member's name and URL. This is not a Raft conf change.
    Update {
        id: u64,
        name: String,
        url: String,
    },
}

/// The reason a change is rejected. Every member reaches the same result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum ChangeError {
    #[error("member not found")]
    NotAMember,
    #[error("member id {0} is in use or belonged to a removed member")]
    IdUsed(u64),
    #[error("there is a member of the name {0}")]
    NameExists(String),
    #[error("Peer URLs already exists")]
    UrlExists,
    #[error("can only promote a learner member")]
    NotALearner,
    #[error("too many learner members in cluster")]
    TooMany,
    #[error("the last voter cannot be removed")]
    LastVoter,
}

/// Strips the scheme and trailing slashes, so that URLs can be compared.
pub fn strip_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/')
}

impl Membership {
    /// Creates a membership from `members`, in any order.
    pub fn new(group: u64, mut members: Vec<MemberRecord>, removed: Vec<u64>) -> Membership {
        members.sort_unstable_by_key(|member| member.id);
        Membership { group, members, removed }
    }

    /// Returns a group of one that replaces this group. It has its member's id, and lists this group's id as removed.
    pub fn successor(&self, member: MemberRecord) -> Membership {
        let mut successor = Membership::new(member.id, vec![member], self.removed.clone());
        successor.record_removed(self.group);
        successor
    }

    /// Returns the members, sorted by id.
    pub fn members(&self) -> &[MemberRecord] {
        &self.members
    }

    /// Returns the removed ids, oldest first.
    pub fn removed(&self) -> &[u64] {
        &self.removed
    }

    /// Returns the member with this id.
    pub fn find(&self, id: u64) -> Option<&MemberRecord> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns whether `id` belonged to a removed member.
    pub fn was_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the ids of the voters.
    pub fn voters(&self) -> impl Iterator<Item = u64> {
        self.members.iter().filter(|member| member.role == MemberRole::Voter).map(|member| member.id)
    }

    /// Returns whether `id` is the only voter.
    pub fn is_sole_voter(&self, id: u64) -> bool {
        self.voters().eq([id])
    }

    /// Returns the configuration in the form that `raftstore` takes: a region with one peer per member.
    pub(super) fn region(&self) -> metapb::Region {
        let peers = self.members.iter().map(|member| peer(member.id, member.role)).collect();
        metapb::Region { peers, ..metapb::Region::default() }
    }

    /// Applies a change.
    ///
    /// # Errors
    /// [`ChangeError`]; the membership is then unchanged.
    pub fn apply(&mut self, change: &MemberChange) -> Result<(), ChangeError> {
        match change {
            MemberChange::Add { id, name, url, joining } => {
                if *id == 0 || self.find(*id).is_some() || self.was_removed(*id) {
                    return Err(ChangeError::IdUsed(*id));
                }
                if self.members.len() >= MEMBERS_MAX {
                    return Err(ChangeError::TooMany);
                }
                self.check_unique(*id, name, url)?;
                let role = if *joining { MemberRole::Joining } else { MemberRole::Learner };
                self.members.push(MemberRecord { id: *id, role, name: name.clone(), url: url.clone() });
                self.members.sort_unstable_by_key(|member| member.id);
            }
            MemberChange::Promote { id } => {
                let member = self.member(*id)?;
                if member.role == MemberRole::Voter {
                    return Err(ChangeError::NotALearner);
                }
                member.role = MemberRole::Voter;
            }
            MemberChange::Remove { id } => {
                self.member(*id)?;
                if self.is_sole_voter(*id) {
                    return Err(ChangeError::LastVoter);
                }
                self.members.retain(|member| member.id != *id);
                self.record_removed(*id);
            }
            MemberChange::Update { id, name, url } => {
                self.member(*id)?;
                self.check_unique(*id, name, url)?;
                let member = self.member(*id)?;
                (member.name, member.url) = (name.clone(), url.clone());
            }
        }
        Ok(())
    }

    fn record_removed(&mut self, id: u64) {
        if self.removed.len() >= REMOVED_MAX {
            self.removed.remove(0);
        }
        self.removed.push(id);
    }

    fn member(&mut self, id: u64) -> Result<&mut MemberRecord, ChangeError> {
        self.members.iter_mut().find(|member| member.id == id).ok_or(ChangeError::NotAMember)
    }

    fn check_unique(&self, id: u64, name: &str, url: &str) -> Result<(), ChangeError> {
        let mut others = self.members.iter().filter(|member| member.id != id);
        if !name.is_empty() && others.clone().any(|member| member.name == name) {
            return Err(ChangeError::NameExists(name.to_owned()));
        }
        if !url.is_empty() && others.any(|member| strip_scheme(&member.url) == strip_scheme(url)) {
            return Err(ChangeError::UrlExists);
        }
        Ok(())
    }
}

fn peer(id: u64, role: MemberRole) -> metapb::Peer {
    let role = if role == MemberRole::Voter { PeerRole::Voter } else { PeerRole::Learner };
    let mut peer = metapb::Peer { id, store_id: id, ..metapb::Peer::default() };
    peer.set_role(role);
    peer
}

impl MemberChange {
    /// Returns the Raft conf change, with `self` encoded as its context, or `None` if Raft is not affected.
    pub(super) fn to_conf_change(&self) -> Option<ConfChangeV2> {
        use proto::eraftpb::ConfChangeType;
        let (kind, id, role) = match self {
            MemberChange::Add { id, .. } => (ConfChangeType::AddLearnerNode, *id, MemberRole::Learner),
            MemberChange::Promote { id } => (ConfChangeType::AddNode, *id, MemberRole::Voter),
            MemberChange::Remove { id } => (ConfChangeType::RemoveNode, *id, MemberRole::Voter),
            MemberChange::Update { .. } => return None,
        };
        let mut request = ChangePeerRequest { peer: Some(peer(id, role)), ..ChangePeerRequest::default() };
        request.set_change_type(kind);
        Some(raftstore::membership::to_conf_change(&[request], self.encode()))
    }

    /// Encodes `tag:u8 id:u64`, followed by `joining:u8 name url` for tag 1 (add), nothing for 2 (promote) and 3
    /// (remove), and `name url` for 4 (update). Integers are little-endian; strings have a 32-bit length prefix.
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let mut head = |tag: u8, id: u64| {
            out.put_u8(tag);
            out.put_u64_le(id);
        };
        match self {
            MemberChange::Add { id, name, url, joining } => {
                head(1, *id);
                out.put_u8(u8::from(*joining));
                put_text(&mut out, name);
                put_text(&mut out, url);
            }
            MemberChange::Promote { id } => head(2, *id),
            MemberChange::Remove { id } => head(3, *id),
            MemberChange::Update { id, name, url } => {
                head(4, *id);
                put_text(&mut out, name);
                put_text(&mut out, url);
            }
        }
        out.freeze()
    }

    /// Decodes the output of [`MemberChange::encode`]. Returns `None` for any other input.
    pub(super) fn decode(bytes: &Bytes) -> Option<MemberChange> {
        let mut rest = bytes.clone();
        let tag = rest.try_get_u8().ok()?;
        let id = take_u64(&mut rest)?;
        let change = match tag {
            1 => {
                let joining = rest.try_get_u8().ok()? != 0;
                MemberChange::Add { id, joining, name: take_text(&mut rest)?, url: take_text(&mut rest)? }
            }
            2 => MemberChange::Promote { id },
            3 => MemberChange::Remove { id },
            4 => MemberChange::Update { id, name: take_text(&mut rest)?, url: take_text(&mut rest)? },
            _ => return None,
        };
        (!rest.has_remaining()).then_some(change)
    }
}

impl MemberRecord {
    /// `id:u64 role:u8 name url`, as in [`MemberChange::encode`]; roles are 0 voter, 1 learner, 2 joining.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.id);
        out.put_u8(self.role.to_code());
        put_text(out, &self.name);
        put_text(out, &self.url);
    }

    pub(super) fn decode(rest: &mut Bytes) -> Option<MemberRecord> {
        let (id, role) = (take_u64(rest)?, rest.try_get_u8().ok()?);
        let role = MemberRole::from_code(role)?;
        Some(MemberRecord { id, role, name: take_text(rest)?, url: take_text(rest)? })
    }
}

impl MemberRole {
    /// Returns the code used on disk and on the wire.
    pub fn to_code(self) -> u8 {
        match self {
            MemberRole::Voter => 0,
            MemberRole::Learner => 1,
            MemberRole::Joining => 2,
        }
    }

    /// Returns the role with this code, if there is one.
    pub fn from_code(code: u8) -> Option<MemberRole> {
        Some(match code {
            0 => MemberRole::Voter,
            1 => MemberRole::Learner,
            2 => MemberRole::Joining,
            _ => return None,
        })
    }
}

fn put_text(out: &mut BytesMut, text: &str) {
    out.put_u32_le(u32::try_from(text.len()).expect("names are short"));
    out.extend_from_slice(text.as_bytes());
}

fn take_text(rest: &mut Bytes) -> Option<String> {
    String::from_utf8(take_bytes(rest)?.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership() -> Membership {
        let member = |id: u64| MemberRecord {
            id,
            role: MemberRole::Voter,
            name: format!("m{id}"),
            url: format!("http://10.0.0.{id}:1"),
        };
        Membership::new(7, vec![member(2), member(1)], Vec::new())
    }

    fn add(id: u64, name: &str, url: &str) -> MemberChange {
        MemberChange::Add { id, name: name.into(), url: url.into(), joining: true }
    }

    #[test]
    fn member_starts_as_learner_and_its_id_is_never_reused() {
        let mut membership = membership();
        membership.apply(&add(3, "m3", "http://10.0.0.3:1")).expect("new");
        assert_eq!(membership.voters().collect::<Vec<_>>(), [1, 2]);
        membership.apply(&MemberChange::Promote { id: 3 }).expect("a learner");
        assert_eq!(membership.voters().count(), 3);
        membership.apply(&MemberChange::Remove { id: 3 }).expect("a member");
        assert!(membership.was_removed(3) && membership.find(3).is_none());
        assert_eq!(membership.apply(&add(3, "", "")), Err(ChangeError::IdUsed(3)));
    }

    #[test]
    fn invalid_changes_leave_the_membership_unchanged() {
        let before = membership();
        for (change, error) in [
            (add(1, "", ""), ChangeError::IdUsed(1)),
            (add(3, "m1", ""), ChangeError::NameExists("m1".into())),
            (add(3, "", "https://10.0.0.1:1/"), ChangeError::UrlExists),
            (MemberChange::Promote { id: 1 }, ChangeError::NotALearner),
            (MemberChange::Promote { id: 9 }, ChangeError::NotAMember),
            (MemberChange::Remove { id: 9 }, ChangeError::NotAMember),
            (
                MemberChange::Update { id: 1, name: "m2".into(), url: String::new() },
                ChangeError::NameExists("m2".into()),
            ),
        ] {
            let mut membership = before.clone();
            assert_eq!(membership.apply(&change), Err(error), "{change:?}");
            assert_eq!(membership, before);
        }
        let mut alone = before;
        alone.apply(&MemberChange::Remove { id: 2 }).expect("a member");
        assert_eq!(alone.apply(&MemberChange::Remove { id: 1 }), Err(ChangeError::LastVoter));
    }

    #[test]
    fn changes_round_trip() {
        let update = MemberChange::Update { id: 4, name: "n".into(), url: "u".into() };
        for change in [add(3, "a", "b"), MemberChange::Promote { id: 1 }, MemberChange::Remove { id: 2 }, update] {
            let bytes = change.encode();
            assert_eq!(MemberChange::decode(&bytes), Some(change));
            (0..bytes.len()).for_each(|len| assert_eq!(MemberChange::decode(&bytes.slice(..len)), None));
        }
    }
}
