//! The health of the regions, given which stores are alive. A region without a quorum sends no heartbeats, so what PD
//! has last heard of its peers is not enough.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use proto::metapb::{Peer, PeerRole};
use proto::pdpb;
use serde_json::json;

use super::{Finding, Report, counted};
use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;

/// Regions that a message names. JSON has all of them.
const NAMED_MAX: usize = 10;

/// The worst that is wrong with a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Unavailable,
    Leaderless,
    UnderReplicated,
}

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

fn fault(region: &pdpb::Region, peers: &[Peer], alive: &BTreeSet<u64>) -> Option<Fault> {
    let is_alive = |peer: &Peer| alive.contains(&peer.store_id);
    // During a joint consensus, both the old and the new voters need a majority.
    let has_majority = |transient: PeerRole| {
        let voters = peers.iter().filter(|peer| [PeerRole::Voter, transient].contains(&peer.role()));
        2 * voters.clone().filter(|peer| is_alive(peer)).count() > voters.count()
    };
    let is_impaired = |peer: &Peer| {
        let is_down = region.down_peers.iter().any(|down| down.peer.is_some_and(|down| down.id == peer.id));
        // A learner that waits for its first snapshot is part of every move.
        let is_behind = peer.role() != PeerRole::Learner && region.pending_peers.iter().any(|p| p.id == peer.id);
        !is_alive(peer) || is_down || is_behind
    };
    if !has_majority(PeerRole::IncomingVoter) || !has_majority(PeerRole::DemotingVoter) {
        Some(Fault::Unavailable)
    } else if !region.leader.as_ref().is_some_and(is_alive) {
        Some(Fault::Leaderless)
    } else {
        peers.iter().any(is_impaired).then_some(Fault::UnderReplicated)
    }
}

fn finding(fault: Fault, ids: &[u64]) -> Finding {
    let (kind, text) = match fault {
        Fault::Unavailable => ("regions-unavailable", "unavailable, without a quorum of live replicas"),
        Fault::Leaderless => ("regions-leaderless", "without a leader"),
        Fault::UnderReplicated => ("regions-under-replicated", "under-replicated"),
    };
    let named: Vec<String> = ids.iter().take(NAMED_MAX).map(u64::to_string).collect();
    let more = if ids.len() > NAMED_MAX { ", ..." } else { "" };
    let verb = if ids.len() == 1 { "is" } else { "are" };
    let message = format!("{} {verb} {text}: {}{more}", counted(ids.len(), "region"), named.join(", "));
    Finding { kind, ids: ids.to_vec(), message }
}

impl Regions {
    /// A single node cannot replicate, so that is only a warning.
    pub(super) fn add_to(&self, report: &mut Report, is_single_node: bool) {
        let unavailable = self.faulty.range(..Fault::UnderReplicated).map(|(_, ids)| ids.len());
        let available = self.total - unavailable.sum::<usize>();
        let json = json!({ "total": self.total, "available": available });
        report.section("regions", json, &format!("{available} of {} available", self.total));
        for (fault, ids) in &self.faulty {
            let mut finding = finding(*fault, ids);
            if *fault == Fault::UnderReplicated && is_single_node {
                finding.message += " (the cluster has only one store)";
                report.warnings.push(finding);
            } else {
                report.problems.push(finding);
            }
        }
        if self.holes > 0 {
            let ranges = counted(self.holes, "key range");
            let message = format!("PD has no region for {ranges}; see `basalt ctl region range-holes`");
            report.problems.push(Finding { kind: "range-holes", ids: Vec::new(), message });
        }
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

    #[test]
    fn a_message_names_only_the_first_regions() {
        let ids: Vec<u64> = (1..=12).collect();
        let many = finding(Fault::Leaderless, &ids);
        assert_eq!(many.message, "12 regions are without a leader: 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, ...");
        assert_eq!(many.ids, ids);
        assert_eq!(finding(Fault::UnderReplicated, &[2]).message, "1 region is under-replicated: 2");
    }
}
