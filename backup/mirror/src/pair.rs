//! What the records of two clusters mean together. A command changes one record at a time, so every pair that a crash can
//! leave has a state.
//!
//! ```text
//!             fence                 demote                      open                       rewound
//!  A, B:  Primary, Standby ─▶ Fenced, Standby ─▶ Rewinding, Standby ─▶ Rewinding, Primary ─▶ Standby, Primary
//!         Mirroring ◀─ time limit ─┘             Opening               Rewinding             Mirroring
//! ```

use futures_util::future::try_join;
use pd_client::{MirrorRecord, MirrorRole};

use crate::{Error, Result, Side};

/// The state of a mirror. A number is the index of a cluster in its [`Pair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Neither cluster is in a mirror.
    Absent,
    /// This cluster is in a mirror with a third one.
    Foreign(usize),
    /// Only this cluster has a role: a start or a stop has not finished.
    OneSided(usize),
    /// This cluster is the primary, perhaps fenced, and the other is its standby.
    Mirroring(usize),
    /// This cluster is in a trial.
    Trial(usize),
    /// A switch has demoted the other cluster, and must open this one.
    Opening(usize),
    /// This cluster is becoming the standby of the other.
    Rewinding(usize),
    /// This cluster is about to accept writes: a promotion or a stop has not finished.
    Promoting(usize),
    /// The other cluster was promoted, and this one has writes that it lacks.
    Diverged(usize),
    /// Concurrent commands have left no primary.
    Headless,
}

impl State {
    /// Takes each cluster's id and record.
    pub fn of(ids: [u64; 2], records: [&MirrorRecord; 2]) -> State {
        let find = |test: &dyn Fn(&MirrorRecord, &MirrorRecord) -> bool| {
            (0..2).find(|side| test(records[*side], records[1 - side]))
        };
        let has_role = |record: &MirrorRecord| record.role != MirrorRole::Independent;
        let is_rewinding = |record: &MirrorRecord| record.role == MirrorRole::Rewinding;
        if let Some(side) =
            (0..2).find(|side| has_role(records[*side]) && records[*side].peer.cluster_id != ids[1 - side])
        {
            return State::Foreign(side);
        } else if let Some(side) = find(&|own, _| is_rewinding(own) && own.next_role != MirrorRole::Standby) {
            return State::Promoting(side);
        } else if !records.into_iter().all(has_role) {
            return find(&|own, _| has_role(own)).map_or(State::Absent, State::OneSided);
        }
        let leads = |own: &MirrorRecord, other: &MirrorRecord| {
            own.is_primary() && own.epoch >= other.epoch + u64::from(other.is_primary())
        };
        let Some(primary) = find(&leads) else {
            let is_successor = |own: &MirrorRecord, other: &MirrorRecord| {
                own.role == MirrorRole::Standby && is_rewinding(other) && other.epoch == own.epoch + 1
            };
            return find(&is_successor).map_or(State::Headless, State::Opening);
        };
        let (side, other) = (1 - primary, records[1 - primary]);
        match other.role {
            _ if other.epoch < records[primary].epoch => State::Diverged(side),
            MirrorRole::Standby => State::Mirroring(primary),
            MirrorRole::Trial => State::Trial(side),
            _ => State::Rewinding(side),
        }
    }
}

/// Two clusters, and their records as they were read last.
pub struct Pair<'a> {
    /// The clusters.
    pub sides: [&'a Side; 2],
    /// Their records. One that was never stored is the default.
    pub records: [MirrorRecord; 2],
    /// What they mean.
    pub state: State,
}

impl<'a> Pair<'a> {
    /// Reads both records.
    ///
    /// # Errors
    /// Also [`Error::Refused`] if the two clusters are one.
    pub async fn read(sides: [&'a Side; 2]) -> Result<Pair<'a>> {
        let ids = sides.map(|side| side.pd.cluster_id());
        if ids[0] == ids[1] {
            let ([first, second], id) = (sides, ids[0]);
            return Err(Error::Refused(format!("{first} and {second} are the same cluster, with the id {id}")));
        }
        let read = async || try_join(sides[0].record(), sides[1].record()).await.map(<[_; 2]>::from);
        let mut records = read().await?;
        loop {
            let state = State::of(ids, records.each_ref());
            if matches!(state, State::Mirroring(_)) {
                return Ok(Pair { sides, records, state });
            }
            // The two reads are not of one moment, so another state counts only if both records stand still.
            let again = read().await?;
            if again.each_ref().map(|record| record.generation) == records.each_ref().map(|record| record.generation) {
                return Ok(Pair { sides, records: again, state });
            }
            records = again;
        }
    }

    /// Describes the state, and names the command that leads out of it.
    pub fn describe(&self) -> String {
        let named = |side: usize| (self.sides[side], self.sides[1 - side]);
        match self.state {
            State::Absent => {
                format!("{} and {} have no mirror; create one with `basalt mirror start`", self.sides[0], self.sides[1])
            }
            State::Foreign(side)
                if self.records[1 - side].is_primary()
                    && self.records[1 - side].peer.cluster_id == self.sides[side].pd.cluster_id() =>
            {
                let ((own, other), peer) = (named(side), &self.records[side].peer.endpoints);
                format!(
                    "{other} still takes {own} for its standby, but that is now in a mirror with {peer}; if {own} has \
                     replaced it as the primary, keep clients away from {other}, and back up what it has; end its role \
                     with `basalt mirror stop --to {other}`"
                )
            }
            State::Foreign(side) => {
                let (own, peer) = (self.sides[side], &self.records[side].peer.endpoints);
                let which =
                    if *peer == self.sides[1 - side].to_string() { "the one that was earlier at" } else { "at" };
                let cost = if awaits_former_primary(&self.records[side]) {
                    ", after which that cluster's lost writes cannot be exported"
                } else {
                    ""
                };
                format!(
                    "{own} is in a mirror with another cluster, {which} {peer}; check the addresses, or end that with \
                     `basalt mirror stop --to {own}`{cost}"
                )
            }
            // A start gives the second cluster its record before the first leaves `Rewinding`, and a stop keeps both.
            State::OneSided(side)
                if self.records[side].role != MirrorRole::Rewinding && self.records[1 - side].generation == 0 =>
            {
                format!(
                    "the PD of {} has lost its role in the mirror, as after a rebuild; start its nodes, which restore it",
                    self.sides[1 - side]
                )
            }
            State::OneSided(side) if self.records[side].role != MirrorRole::Rewinding => {
                let own = self.sides[side];
                format!("only {own} still has a role in the mirror; end it with `basalt mirror stop --to {own}`")
            }
            State::OneSided(side) => {
                let own = self.sides[side];
                format!("only {own} has a role in the mirror; repeat `basalt mirror start` or `basalt mirror stop`")
            }
            State::Mirroring(side) => {
                let (own, other) = named(side);
                format!("{own} is the primary, and {other} its standby")
            }
            State::Trial(side) => {
                let (own, other) = named(side);
                format!("{own} is in a trial; end it with `basalt mirror rewind --from {other} --to {own}`")
            }
            State::Opening(side) => {
                format!(
                    "a switch to {} has not finished; `basalt mirror run` or `switch` finishes it",
                    self.sides[side]
                )
            }
            State::Rewinding(side) => {
                format!("{} is becoming the standby; `basalt mirror run` finishes that", self.sides[side])
            }
            State::Promoting(side) if self.records[side].next_role == MirrorRole::Primary => {
                let (own, other) = named(side);
                format!(
                    "the promotion of {own} has not finished; repeat `basalt mirror promote --to {own}`, or cancel it with \
                     `basalt mirror rewind --from {other} --to {own}`"
                )
            }
            State::Promoting(side) => {
                let command = match self.records[side].next_role {
                    MirrorRole::Trial => "promote --trial",
                    _ => "stop",
                };
                format!("{0} is about to accept writes; repeat `basalt mirror {command} --to {0}`", self.sides[side])
            }
            State::Diverged(side) => {
                let (own, other) = named(side);
                format!(
                    "{other} was promoted, and {own} is its former primary; keep clients away from {own}, and run \
                     `basalt mirror rewind --from {other} --to {own}`"
                )
            }
            State::Headless => match self.newer_standby().map(named) {
                Some((own, other)) => format!(
                    "neither cluster is the primary, and {other} has lost the time in which it was; run \
                     `basalt mirror promote --to {own}`"
                ),
                None => "neither cluster is the primary; choose one with `basalt mirror promote`".into(),
            },
        }
    }

    /// Returns the standby that has followed a cluster which no longer knows that it was the primary.
    pub fn newer_standby(&self) -> Option<usize> {
        let is_newer = |own: &MirrorRecord, other: &MirrorRecord| {
            own.role == MirrorRole::Standby && other.role == MirrorRole::Standby && own.epoch > other.epoch
        };
        (0..2).find(|side| self.state == State::Headless && is_newer(&self.records[*side], &self.records[1 - side]))
    }

    /// Returns the error of a command that does not apply in this state.
    pub(crate) fn refusal(&self) -> Error {
        Error::Refused(self.describe())
    }

    /// Checks that `target` accepts values as large as those of `source`, as far as their stores tell.
    pub(crate) async fn check_sizes([source, target]: [&Side; 2]) -> Result<()> {
        match try_join(source.entry_bytes_max(), target.entry_bytes_max()).await? {
            (Some(needed), Some(found)) if found < needed => Err(Error::Refused(format!(
                "{source} accepts writes of {needed} bytes, and {target} only of {found}; raise its \
                 raftstore.raft-entry-max-size"
            ))),
            _ => Ok(()),
        }
    }

    /// Checks that the clusters store their keys alike.
    pub(crate) fn check_api(&self) -> Result<()> {
        let [first, second] = self.sides;
        if first.api == second.api {
            return Ok(());
        }
        let [one, other] = self.sides.map(|side| side.api.as_str_name());
        Err(Error::Refused(format!(
            "{first} has API {one}, and {second} has {other}; both need the same storage.api-version and storage.enable-ttl"
        )))
    }
}

/// Returns whether the cluster was promoted, and its former primary has not followed it since.
fn awaits_former_primary(record: &MirrorRecord) -> bool {
    record.is_primary() && record.next_role == MirrorRole::Primary && record.frontier == record.promoted_at
}

#[cfg(test)]
mod tests {
    use MirrorRole::{Fenced, Independent, Primary, Rewinding, Standby, Trial};
    use pd_client::MirrorPeer;

    use super::*;

    fn record(peer: u64, (role, next_role, epoch): (MirrorRole, MirrorRole, u64)) -> MirrorRecord {
        let peer = MirrorPeer { cluster_id: peer, ..Default::default() };
        MirrorRecord { role, next_role, epoch, peer, ..Default::default() }
    }

    #[test]
    fn each_step_of_each_command_has_a_state_in_both_orders() {
        type Expected = fn(usize) -> State;
        let cases: [(_, _, Expected); 12] = [
            ((Independent, Standby, 0), (Independent, Standby, 3), |_| State::Absent),
            ((Rewinding, Standby, 0), (Independent, Standby, 0), State::OneSided),
            ((Rewinding, Standby, 0), (Primary, Standby, 0), State::Rewinding),
            ((Primary, Standby, 0), (Standby, Standby, 0), State::Mirroring),
            ((Fenced, Standby, 0), (Standby, Standby, 0), State::Mirroring),
            ((Standby, Standby, 0), (Rewinding, Standby, 1), State::Opening),
            ((Rewinding, Primary, 0), (Primary, Standby, 0), State::Promoting),
            ((Trial, Trial, 2), (Primary, Standby, 2), State::Trial),
            ((Primary, Standby, 0), (Primary, Primary, 1), State::Diverged),
            ((Fenced, Standby, 0), (Primary, Primary, 1), State::Diverged),
            ((Trial, Trial, 0), (Rewinding, Standby, 1), |_| State::Headless),
            ((Primary, Standby, 1), (Primary, Standby, 1), |_| State::Headless),
        ];
        for (own, other, expected) in cases {
            let (own, other) = (record(2, own), record(1, other));
            assert_eq!(State::of([1, 2], [&own, &other]), expected(0), "{own:?} {other:?}");
            assert_eq!(State::of([2, 1], [&other, &own]), expected(1), "{own:?} {other:?}");
        }
    }

    #[test]
    fn a_role_with_a_third_cluster_is_foreign_until_it_is_stopped() {
        for (role, expected) in [(Standby, State::Foreign(1)), (Independent, State::Absent)] {
            assert_eq!(State::of([1, 2], [&MirrorRecord::default(), &record(9, (role, Standby, 0))]), expected);
        }
    }
}
