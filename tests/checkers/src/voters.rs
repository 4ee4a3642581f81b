//! A lower bound on a region's past voter count, from the possibly stale metadata of its peers.

use proto::metapb::{self, PeerRole};

/// Returns the fewest voters that any configuration from the oldest to the newest in `known` may have had. `known`
/// holds `(conf_ver, voters)` pairs. Each step of `conf_ver` adds or removes at most one voter.
pub fn min_voters(mut known: Vec<(u64, usize)>) -> Option<usize> {
    known.sort_unstable();
    let between = known.windows(2).map(|pair| {
        // To pass through `m` voters, the count must fall to `m` and rise again, which takes `voters - 2 * m` steps.
        let (versions, voters) = (pair[1].0 - pair[0].0, pair[0].1 + pair[1].1);
        voters.saturating_sub(usize::try_from(versions).unwrap_or(usize::MAX)).div_ceil(2).max(1)
    });
    between.chain(known.iter().map(|(_, voters)| *voters)).min()
}

/// Returns the number of voters. For a joint configuration, counts the smaller side.
pub fn voter_count(region: &metapb::Region) -> usize {
    let voters = |excluded: PeerRole| {
        let is_voter = |peer: &&metapb::Peer| !matches!(peer.role(), PeerRole::Learner) && peer.role() != excluded;
        region.peers.iter().filter(is_voter).count()
    };
    let (new, old) = (voters(PeerRole::DemotingVoter), voters(PeerRole::IncomingVoter));
    new.min(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_for_unobserved_configurations() {
        assert_eq!((min_voters(vec![]), min_voters(vec![(5, 3), (5, 3)])), (None, Some(3)));
        // One change: there is no configuration in between.
        assert_eq!((min_voters(vec![(6, 3), (5, 2)]), min_voters(vec![(5, 2), (6, 2)])), (Some(2), Some(2)));
        // Two changes: a voter may have been removed, then a learner promoted.
        assert_eq!((min_voters(vec![(5, 2), (7, 2)]), min_voters(vec![(7, 3), (5, 3)])), (Some(1), Some(2)));
        assert_eq!(min_voters(vec![(5, 3), (9, 3)]), Some(1));
    }

    #[test]
    fn quorums_of_joint_configurations() {
        let region = |roles: &[PeerRole]| metapb::Region {
            peers: roles.iter().map(|role| metapb::Peer { role: *role as i32, ..Default::default() }).collect(),
            ..Default::default()
        };
        let quorum_of = |region: &metapb::Region| voter_count(region) / 2 + 1;
        use PeerRole::*;
        assert_eq!(quorum_of(&region(&[Voter])), 1);
        assert_eq!(quorum_of(&region(&[Voter, Voter, Voter, Learner])), 2);
        assert_eq!(quorum_of(&region(&[Voter, Voter, Voter, IncomingVoter, DemotingVoter])), 3);
        assert_eq!(quorum_of(&region(&[Voter, IncomingVoter])), 1, "the outgoing configuration has one voter");
    }
}
