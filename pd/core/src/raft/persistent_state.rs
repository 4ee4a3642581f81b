//! The payload format of journal records and images.
//!
//! A payload is a sequence of tagged items. Integers are little-endian.
//!
//! ```text
//! 1 hard state   term:u64 vote:u64 commit:u64                       the last one wins
//! 2 entry        length:u32 eraftpb.Entry                           replaces the entries from its index on
//! 3 member       id:u64 length:u32 name                             (read only) in images older than conf changes
//! 4 position     own id:u64 truncated index:u64 term:u64 applied index:u64 term:u64    (images only)
//! 5 state        changes up to the applied index, to the payload's end                 (images only)
//! 6 group        id:u64                                             (images only) never changes
//! 7 member       id:u64 role:u8 length:u32 name length:u32 URL      (images only) one for each member of the group
//! 8 removed      id:u64                                             (images only) one for each removed member
//! 9 exit                                                            (images only) this member's removal is confirmed
//! 10 ready                                                          (images only) an initial member, not yet active
//! ```
//!
//! Items 6 to 8 are the membership at the applied index. Item 9 makes the directory unusable. For 10 see [`Stage`].
//!
//! In format version 1, records and images are plain sequences of changes without Raft state. Such a data directory is
//! upgraded to a single-member group whose log starts after that state.

use super::log::Log;
use super::membership::{MemberChange, MemberRecord, MemberRole, Membership};
use crate::kv::{take_bytes, take_u64};
use crate::state::{Image, LoadError, State};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use raftstore::eraftpb::{ConfChangeV2, Entry, EntryType, HardState};
use raftstore::{LogPosition, RAFT_INIT_LOG_INDEX, RAFT_INIT_LOG_TERM, initial_hard_state};

/// The largest index or term accepted. No group gets this far, and adding to it cannot overflow.
const COUNTER_MAX: u64 = u64::MAX / 2;

/// A member's lifecycle stage. Only an active member votes, acknowledges entries or campaigns.
///
/// The initial members bootstrap together, so a member that later starts with an empty data directory is known to have
/// lost its data. A member persists `Ready` once every other member has reported that it is not active. It becomes
/// active once all others are ready or one is active. Hence, if any member is active, all have been ready. A probing
/// member that finds an active one may therefore have voted or acknowledged entries before it lost its data. If it
/// finds none, it cannot have done so, because members that are not active ignore Raft messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// An initial member with an empty data directory, polling the others.
    Probing,
    /// An initial member that has persisted an image and waits for the others.
    Ready,
    /// The member takes part in Raft.
    Active,
    /// The member was removed, and another member has confirmed that durably.
    Removed,
}

/// The state that a member starts from.
#[derive(Debug)]
pub struct PersistentState {
    pub(super) hard_state: HardState,
    /// The membership. Its group id is 0 in a data directory older than conf changes.
    pub membership: Membership,
    /// The id of the member that owns the data directory.
    pub own_id: u64,
    pub(super) log: Log,
    pub(super) applied: LogPosition,
    /// The state at the applied index.
    pub state: State,
    /// The member's lifecycle stage.
    pub stage: Stage,
}

/// The reason a journal's contents are unusable.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum PersistentStateError {
    #[error("failed to decode a journal item with tag {tag}")]
    Malformed { tag: u8 },
    #[error("the journal has records but no image")]
    NoImage,
    #[error("the journal's Raft log has a gap before entry {0}")]
    Gap(u64),
    #[error("the journal's members include no voter, or an id that is 0 or repeated; replace this member")]
    InvalidMembership,
    #[error(transparent)]
    State(#[from] LoadError),
}

enum Item {
    HardState(HardState),
    Entry(Entry),
    Member(MemberRecord),
    Group(u64),
    Removed(u64),
    Stage(Stage),
    Position { own_id: u64, truncated: LogPosition, applied: LogPosition },
    State(Bytes),
}

impl PersistentState {
    /// Returns the state of one of several initial members with an empty disk. It idles until
    /// [`super::Node::activate`].
    pub fn bootstrapping(own_id: u64, membership: Membership) -> PersistentState {
        PersistentState { stage: Stage::Probing, ..PersistentState::initial(State::blank(), own_id, membership) }
    }

    /// Returns the state of member `own_id` of a new group that starts from `state`.
    pub fn initial(state: State, own_id: u64, membership: Membership) -> PersistentState {
        let start = LogPosition { index: RAFT_INIT_LOG_INDEX, term: RAFT_INIT_LOG_TERM };
        PersistentState {
            hard_state: initial_hard_state(),
            membership,
            own_id,
            log: Log::new(start),
            applied: start,
            state,
            stage: Stage::Active,
        }
    }

    /// Returns the state of a member added to a running group. Its log starts at index 0, below the initial index of a
    /// new group, so the leader sends it a snapshot.
    pub fn joining(own_id: u64, membership: Membership) -> PersistentState {
        let zero = LogPosition { index: 0, term: 0 };
        let initial = PersistentState::initial(State::blank(), own_id, membership);
        PersistentState { hard_state: HardState::default(), log: Log::new(zero), applied: zero, ..initial }
    }

    /// Decodes an image and the records that follow it.
    pub fn read(image: Option<&Bytes>, records: &[Bytes]) -> Result<PersistentState, PersistentStateError> {
        let mut persisted = PersistentState::initial(State::blank(), 0, Membership::new(0, Vec::new(), Vec::new()));
        let (mut group, mut members, mut removed) = (0, Vec::new(), Vec::new());
        let mut has_position = false;
        for payload in image.into_iter().chain(records) {
            let mut rest = payload.clone();
            while rest.has_remaining() {
                let tag = rest.get_u8();
                match take_item(tag, &mut rest).ok_or(PersistentStateError::Malformed { tag })? {
                    Item::HardState(hard_state) => persisted.hard_state = hard_state,
                    Item::Entry(entry) => {
                        let index = entry.index;
                        if !persisted.log.append(entry) {
                            return Err(PersistentStateError::Gap(index));
                        }
                    }
                    Item::Member(member) => members.push(member),
                    Item::Group(number) => group = number,
                    Item::Removed(id) => removed.push(id),
                    Item::Stage(stage) => persisted.stage = stage,
                    Item::Position { own_id, truncated, applied } => {
                        has_position = true;
                        persisted.own_id = own_id;
                        persisted.log = Log::new(truncated);
                        persisted.applied = applied;
                    }
                    Item::State(changes) => persisted.state = from_image(&changes)?,
                }
            }
            if !has_position {
                return Err(PersistentStateError::NoImage);
            }
        }
        persisted.membership = Membership::new(group, members, removed);
        if !is_valid_membership(&persisted.membership) {
            return Err(PersistentStateError::InvalidMembership);
        }
        Ok(persisted)
    }

    /// Returns the state and the membership after all entries of the log. Entries that this member does not know to be
    /// committed are included, because they may have been acknowledged.
    pub fn at_end_of_log(&self) -> Result<(State, Membership), LoadError> {
        let (mut state, mut membership) = (self.state.clone_for_leader(), self.membership.clone());
        for entry in self.log.entries().filter(|entry| entry.index > self.applied.index) {
            match changes_of(entry) {
                // An invalid change is rejected on every member.
                (_, Some(change)) => drop(membership.apply(&change)),
                (None, None) => state.replay(&entry.data)?,
                (Some(_), None) => {}
            }
        }
        Ok((state, membership))
    }

    /// Returns an image.
    pub(super) fn image(
        hard_state: HardState,
        membership: &Membership,
        own_id: u64,
        log: &Log,
        applied: LogPosition,
        state: &State,
        stage: Stage,
    ) -> Image {
        let mut out = BytesMut::new();
        put_hard_state(&mut out, hard_state);
        out.put_u8(6);
        out.put_u64_le(membership.group);
        for member in membership.members() {
            out.put_u8(7);
            member.encode(&mut out);
        }
        for id in membership.removed() {
            out.put_u8(8);
            out.put_u64_le(*id);
        }
        match stage {
            Stage::Removed => out.put_u8(9),
            Stage::Ready | Stage::Probing => out.put_u8(10),
            Stage::Active => {}
        }
        out.put_u8(4);
        out.put_u64_le(own_id);
        for position in [log.truncated(), applied] {
            out.put_u64_le(position.index);
            out.put_u64_le(position.term);
        }
        log.entries().for_each(|entry| put_entry(&mut out, entry));
        out.put_u8(5);
        state.image_after(out)
    }
}

/// Returns whether Raft can start with these members, which are sorted by id.
fn is_valid_membership(membership: &Membership) -> bool {
    let ids = membership.members().iter().map(|member| member.id);
    membership.voters().next().is_some() && [0].into_iter().chain(ids).is_sorted_by(|a, b| a < b)
}

/// Returns whether an entry's Raft conf change matches its membership change. An undecodable change passes: a newer
/// version may have written it, and it is rejected when applied.
fn is_consistent(entry: &Entry) -> bool {
    let (conf_change, change) = changes_of(entry);
    change.is_none_or(|change| change.to_conf_change() == conf_change)
}

/// Decodes an entry's Raft conf change and its membership change.
fn changes_of(entry: &Entry) -> (Option<ConfChangeV2>, Option<MemberChange>) {
    let conf_change = match entry.entry_type() {
        EntryType::EntryConfChangeV2 => ConfChangeV2::decode(entry.data.clone()).ok(),
        EntryType::EntryNormal | EntryType::EntryConfChange => None,
    };
    let change = MemberChange::decode(conf_change.as_ref().map_or(&entry.context, |change| &change.context));
    (conf_change, change)
}

/// Decodes the state of an image.
pub(super) fn from_image(changes: &Bytes) -> Result<State, LoadError> {
    let mut state = State::blank();
    state.replay(changes)?;
    Ok(state)
}

pub(super) fn put_hard_state(out: &mut BytesMut, hard_state: HardState) {
    out.put_u8(1);
    out.put_u64_le(hard_state.term);
    out.put_u64_le(hard_state.vote);
    out.put_u64_le(hard_state.commit);
}

pub(super) fn put_entry(out: &mut BytesMut, entry: &Entry) {
    out.put_u8(2);
    out.put_u32_le(u32::try_from(entry.encoded_len()).expect("entries are bounded far below 4 GiB"));
    entry.encode(out).expect("the buffer grows");
}

fn take_item(tag: u8, rest: &mut Bytes) -> Option<Item> {
    Some(match tag {
        1 => {
            let (term, vote, commit) = (take_counter(rest)?, take_u64(rest)?, take_counter(rest)?);
            Item::HardState(HardState { term, vote, commit })
        }
        2 => Item::Entry(Entry::decode(take_bytes(rest)?).ok().filter(is_consistent)?),
        3 => {
            let (id, name) = (take_u64(rest)?, String::from_utf8(take_bytes(rest)?.to_vec()).ok()?);
            Item::Member(MemberRecord { id, role: MemberRole::Voter, name, url: String::new() })
        }
        4 => Item::Position {
            own_id: take_u64(rest)?,
            truncated: LogPosition { index: take_counter(rest)?, term: take_counter(rest)? },
            applied: LogPosition { index: take_counter(rest)?, term: take_counter(rest)? },
        },
        5 => Item::State(rest.split_to(rest.len())),
        6 => Item::Group(take_u64(rest)?),
        7 => Item::Member(MemberRecord::decode(rest)?),
        8 => Item::Removed(take_u64(rest)?),
        9 => Item::Stage(Stage::Removed),
        10 => Item::Stage(Stage::Ready),
        _ => return None,
    })
}

fn take_counter(rest: &mut Bytes) -> Option<u64> {
    take_u64(rest).filter(|counter| *counter <= COUNTER_MAX)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use base::ClusterId;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: format!("entry {index}").into(), ..Entry::default() }
    }

    fn membership() -> Membership {
        let member =
            |id, role, name: &str| MemberRecord { id, role, name: name.into(), url: format!("http://{name}:1") };
        let members = vec![member(3, MemberRole::Voter, "a"), member(4, MemberRole::Joining, "b")];
        Membership::new(77, members, vec![1, 2])
    }

    fn image() -> Bytes {
        let mut log = Log::new(LogPosition { index: 5, term: 5 });
        assert!(log.append(entry(6, 7)) && log.append(entry(7, 7)));
        let hard_state = HardState { term: 7, vote: 3, commit: 6 };
        let applied = LogPosition { index: 6, term: 7 };
        PersistentState::image(
            hard_state,
            &membership(),
            4,
            &log,
            applied,
            &State::create(ClusterId(9)),
            Stage::Removed,
        )
        .encode()
    }

    #[test]
    fn image_and_records_round_trip() {
        let mut record = BytesMut::new();
        put_entry(&mut record, &entry(7, 8));
        put_hard_state(&mut record, HardState { term: 8, vote: 4, commit: 6 });
        let persisted = PersistentState::read(Some(&image()), &[record.freeze()]).expect("valid");
        assert_eq!(persisted.hard_state, HardState { term: 8, vote: 4, commit: 6 });
        assert_eq!((persisted.own_id, persisted.applied), (4, LogPosition { index: 6, term: 7 }));
        assert_eq!((persisted.stage, &persisted.membership), (Stage::Removed, &membership()));
        assert_eq!((persisted.log.last_index(), persisted.log.term(6), persisted.log.term(7)), (7, Some(7), Some(8)));
        assert_eq!(persisted.state.cluster_id(), ClusterId(9));
    }

    #[test]
    fn members_of_a_legacy_image_are_voters() {
        let mut image = BytesMut::new();
        for (id, name) in [(4u64, "b"), (3, "a")] {
            image.put_u8(3);
            image.put_u64_le(id);
            image.put_u32_le(1);
            image.extend_from_slice(name.as_bytes());
        }
        image.put_u8(4);
        [4u64, 5, 5, 5, 5].iter().for_each(|number| image.put_u64_le(*number));
        let persisted = PersistentState::read(Some(&image.freeze()), &[]).expect("valid");
        assert_eq!((persisted.own_id, persisted.membership.group), (4, 0));
        assert_eq!(persisted.membership.voters().collect::<Vec<_>>(), [3, 4]);
        assert_eq!(persisted.membership.members()[1].name, "b");
    }

    fn read_image(
        membership: &Membership,
        truncated: LogPosition,
        applied: LogPosition,
    ) -> Result<PersistentState, PersistentStateError> {
        let (log, state) = (Log::new(truncated), State::blank());
        PersistentState::read(
            Some(
                &PersistentState::image(initial_hard_state(), membership, 3, &log, applied, &state, Stage::Active)
                    .encode(),
            ),
            &[],
        )
    }

    #[test]
    fn indexes_and_terms_that_would_overflow_are_refused() {
        let valid = LogPosition { index: 5, term: 5 };
        assert!(read_image(&membership(), valid, valid).is_ok());
        for huge in [LogPosition { index: u64::MAX, ..valid }, LogPosition { term: u64::MAX, ..valid }] {
            assert_matches!(read_image(&membership(), huge, valid), Err(PersistentStateError::Malformed { tag: 4 }));
            assert_matches!(read_image(&membership(), valid, huge), Err(PersistentStateError::Malformed { tag: 4 }));
            let mut record = BytesMut::new();
            put_hard_state(&mut record, HardState { term: huge.term, vote: 0, commit: huge.index });
            assert_matches!(
                PersistentState::read(Some(&image()), &[record.freeze()]),
                Err(PersistentStateError::Malformed { tag: 1 })
            );
        }
    }

    #[test]
    fn members_that_raft_cannot_start_with_are_refused() {
        use MemberRole::{Learner, Voter};
        let start = LogPosition { index: 5, term: 5 };
        for members in [&[][..], &[(3, Learner)], &[(0, Voter), (3, Learner)], &[(3, Voter), (3, Learner)]] {
            let record = |&(id, role)| MemberRecord { id, role, name: String::new(), url: String::new() };
            let membership = Membership::new(77, members.iter().map(record).collect(), Vec::new());
            assert_matches!(
                read_image(&membership, start, start),
                Err(PersistentStateError::InvalidMembership),
                "{members:?}"
            );
        }
    }

    #[test]
    fn conf_change_must_match_the_membership_change() {
        let read = |entry: Entry| {
            let mut record = BytesMut::new();
            put_entry(&mut record, &entry);
            PersistentState::read(Some(&image()), &[record.freeze()])
        };
        let promote = MemberChange::Promote { id: 4 };
        let with_context = |context| {
            let change = ConfChangeV2 { context, ..promote.to_conf_change().expect("it changes the voters") };
            let entry_type = EntryType::EntryConfChangeV2.into();
            Entry { entry_type, data: change.encode_to_vec().into(), ..entry(8, 7) }
        };
        assert!(read(with_context(promote.encode())).is_ok());
        assert!(read(with_context(Bytes::from_static(b"a later version"))).is_ok());
        let without_conf_change = Entry { context: promote.encode(), ..entry(8, 7) };
        for entry in [with_context(MemberChange::Remove { id: 4 }.encode()), without_conf_change] {
            assert_matches!(read(entry), Err(PersistentStateError::Malformed { tag: 2 }));
        }
    }

    #[test]
    fn malformed_journals_are_refused() {
        let mut record = BytesMut::new();
        put_entry(&mut record, &entry(9, 8));
        let record = record.freeze();
        assert_matches!(
            PersistentState::read(Some(&image()), std::slice::from_ref(&record)),
            Err(PersistentStateError::Gap(9))
        );
        assert!(PersistentState::read(None, std::slice::from_ref(&record)).is_err());
        for len in 1..record.len() {
            assert!(PersistentState::read(Some(&image()), &[record.slice(..len)]).is_err(), "cut to {len}");
        }
        let unknown_tag = Bytes::from_static(&[77]);
        assert_matches!(
            PersistentState::read(Some(&unknown_tag), &[]),
            Err(PersistentStateError::Malformed { tag: 77 })
        );
    }
}
