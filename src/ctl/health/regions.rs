//! The health of the regions, given which stores are alive. A region without a quorum sends no heartbeats, so what PD
//! has last heard of its peers is not enough.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use pd::health::{RegionFacts, RegionFault as Fault};
use pd_client::Difference;
use proto::metapb::{Peer, PeerRole, Region};
use proto::pdpb;
use serde_json::{Value, json};

use super::stores::Stores;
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
pub(super) async fn inspect(cluster: &Cluster, stores: &Stores, differences: &[Difference]) -> Result<Regions> {
    // Only PD knows how many peers the placement rules require, and the age of the heartbeats.
    let ids = |list: Value| BTreeSet::from_iter(items(&list["regions"]).filter_map(|region| region["id"].as_u64()));
    let short = ids(cluster.http(&get("/regions/check/miss-peer", Format::Regions)).await?);
    let silent = ids(cluster.http_if_known(&get("/regions/check/silent-leader", Format::Regions)).await?);
    let (mut regions, mut covered) = (Regions::default(), Bytes::new());
    let judge = |mut region: pdpb::Region| {
        let Some(meta) = &region.region else { return };
        regions.total += 1;
        regions.holes += usize::from(meta.start_key > covered);
        covered = meta.end_key.clone();
        region.leader.take_if(|_| silent.contains(&meta.id));
        let kept = if region.pending_peers.is_empty() { Vec::new() } else { kept_stores(differences, meta) };
        let fault = fault(&region, &meta.peers, &kept, &stores.serving(meta))
            .or(short.contains(&meta.id).then_some(Fault::UnderReplicated));
        if let Some(fault) = fault {
            regions.faulty.entry(fault).or_default().push(meta.id);
        }
    };
    cluster.for_each_region(judge).await?;
    regions.holes += usize::from(!covered.is_empty() || regions.total == 0);
    Ok(regions)
}

fn kept_stores(differences: &[Difference], region: &Region) -> Vec<u64> {
    let overlaps =
        |(start, end): (Bytes, Bytes)| base::keys::overlaps(&start, &end, &region.start_key, &region.end_key);
    differences.iter().filter(|found| overlaps(found.range())).flat_map(Difference::kept_stores).collect()
}

/// Takes the peers that a region has for those that it should have.
fn fault(region: &pdpb::Region, peers: &[Peer], kept_stores: &[u64], alive: &BTreeSet<u64>) -> Option<Fault> {
    let pdpb::Region { leader, down_peers, pending_peers, .. } = region;
    let voters = peers.iter().filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter)).count();
    // A learner that waits for its first snapshot is part of every move.
    let is_joining =
        |peer: &&Peer| peer.role() == PeerRole::Learner && pending_peers.iter().any(|other| other.id == peer.id);
    let wanted = (voters, peers.len() - peers.iter().filter(is_joining).count());
    let is_in_flashback = region.region.as_ref().is_some_and(|meta| meta.is_in_flashback);
    RegionFacts { peers, leader: *leader, down_peers, pending_peers, kept_stores, is_in_flashback, wanted }
        .worst_fault(alive)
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
    /// pending voter. `K` is kept, and `S` is both kept and pending. The store of an upper-case peer is alive.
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
            region.pending_peers.extend("PS".contains(letter).then_some(peer));
        }
        region.leader = peers.first().copied();
        let kept = (1..).zip(letters.chars()).filter(|(_, letter)| "KS".contains(*letter)).map(|(id, _)| id);
        fault(&region, &peers, &Vec::from_iter(kept), &alive)
    }

    #[test]
    fn a_region_has_its_worst_fault() {
        for (fault, cases) in [
            (None, "V VVV VVVL VVID"),
            (Some(Fault::UnderReplicated), "VVv VVP VVVl VVVvv VViD VvP VvK VVS"),
            (Some(Fault::Leaderless), "vVV"),
            (Some(Fault::Unavailable), "v Vv Vvv VVvv VvvLL VviD VvId VvS"),
        ] {
            for letters in cases.split(' ') {
                assert_eq!(judge(letters), fault, "{letters}");
            }
        }
    }
}
