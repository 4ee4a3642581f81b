//! The health of the regions, given which stores are alive. A region without a quorum sends no heartbeats, so what PD
//! has last heard of its peers is not enough.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use pd::health::{RegionFacts, RegionFault as Fault};
use proto::metapb::{Peer, PeerRole};
use proto::pdpb;
use serde_json::json;

use super::{Finding, Report};
use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;

/// The regions of the cluster.
#[derive(Default)]
pub(super) struct Regions {
    total: usize,
    faulty: BTreeMap<Fault, Vec<u64>>,
    /// The number of key ranges without a region.
    holes: usize,
}

/// Judges each region that PD knows.
pub(super) async fn inspect(cluster: &Cluster, alive: &BTreeSet<u64>) -> Result<Regions> {
    // Only PD can tell how many peers the placement rules require.
    let short = cluster.http(&get("/regions/check/miss-peer", Format::Regions)).await?;
    let short: BTreeSet<u64> = items(&short["regions"]).filter_map(|region| region["id"].as_u64()).collect();
    let (mut regions, mut covered) = (Regions::default(), Bytes::new());
    let judge = |region: pdpb::Region| {
        let Some(meta) = &region.region else { return };
        regions.total += 1;
        regions.holes += usize::from(meta.start_key > covered);
        covered = meta.end_key.clone();
        let fault = fault(&region, &meta.peers, alive).or(short.contains(&meta.id).then_some(Fault::UnderReplicated));
        if let Some(fault) = fault {
            regions.faulty.entry(fault).or_default().push(meta.id);
        }
    };
    cluster.for_each_region(judge).await?;
    regions.holes += usize::from(!covered.is_empty() || regions.total == 0);
    Ok(regions)
}

/// Takes the peers that a region has for those that it should have.
fn fault(region: &pdpb::Region, peers: &[Peer], alive: &BTreeSet<u64>) -> Option<Fault> {
    let pdpb::Region { leader, down_peers, pending_peers, .. } = region;
    let voters = peers.iter().filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter)).count();
    // A learner that waits for its first snapshot is part of every move.
    let is_joining =
        |peer: &&Peer| peer.role() == PeerRole::Learner && pending_peers.iter().any(|other| other.id == peer.id);
    let wanted = (voters, peers.len() - peers.iter().filter(is_joining).count());
    RegionFacts { peers, leader: *leader, down_peers, pending_peers, wanted }.worst_fault(alive)
}

impl Regions {
    pub(super) fn add_to(&self, report: &mut Report, is_single_node: bool) {
        let unavailable = self.faulty.range(..Fault::UnderReplicated).map(|(_, ids)| ids.len());
        let available = self.total - unavailable.sum::<usize>();
        let json = json!({ "total": self.total, "available": available });
        report.section("regions", json, &format!("{available} of {} available", self.total));
        report.add(self.faulty.iter().map(|(fault, ids)| fault.finding(ids.len(), ids, is_single_node)));
        report.add(Finding::range_holes(self.holes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a region with one peer per letter, led by the first: voter, learner, incoming or demoting voter, or
    /// pending voter. The store of an upper-case peer is alive.
    fn judge(letters: &str) -> Option<Fault> {
        let (mut region, mut peers, mut alive) = (pdpb::Region::default(), Vec::new(), BTreeSet::new());
        for (id, letter) in (1..).zip(letters.chars()) {
            let role = match letter.to_ascii_lowercase() {
                'l' => PeerRole::Learner,
                'i' => PeerRole::IncomingVoter,
                'd' => PeerRole::DemotingVoter,
                _ => PeerRole::Voter,
            };
            let peer = Peer { id, store_id: id, role: role.into(), ..Default::default() };
            peers.push(peer);
            alive.extend(letter.is_uppercase().then_some(id));
            region.pending_peers.extend((letter == 'P').then_some(peer));
        }
        region.leader = peers.first().copied();
        fault(&region, &peers, &alive)
    }

    #[test]
    fn a_region_has_its_worst_fault() {
        for (fault, cases) in [
            (None, "V VVV VVVL VVID"),
            (Some(Fault::UnderReplicated), "VVv VVP VVVl VVVvv VViD"),
            (Some(Fault::Leaderless), "vVV"),
            (Some(Fault::Unavailable), "v Vv Vvv VVvv VvvLL VviD VvId"),
        ] {
            for letters in cases.split(' ') {
                assert_eq!(judge(letters), fault, "{letters}");
            }
        }
    }
}
