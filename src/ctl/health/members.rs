//! The health of PD's members.

use anyhow::{Context as _, Result, ensure};
use proto::pdpb;
use serde_json::{Value, json};

use super::{Finding, PROBE_TIMEOUT, Report};
use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;
use crate::error_chain;

/// Each member with the reason why it is unhealthy, and the leader.
pub(super) struct Members {
    members: Vec<(pdpb::Member, Option<String>)>,
    leader: Option<pdpb::Member>,
}

/// Calls each member, and asks the leader which members it is in contact with.
pub(super) async fn probe(cluster: &Cluster) -> Members {
    let request = get("/health", Format::Lines);
    let pings = futures_util::future::join_all(cluster.members.iter().map(|member| ping(cluster, member)));
    let (pings, contacts) = futures_util::join!(pings, cluster.http(&request));
    // If the leader does not respond, the check of the stores reports it.
    let contacts = contacts.ok().filter(|_| cluster.leader.is_some()).unwrap_or_default();
    let judge = |(member, ping): (&pdpb::Member, Result<()>)| {
        let is_cut_off = items(&contacts).any(|item| item["member_id"] == member.member_id && item["health"] == false);
        let fault = match ping {
            Err(error) => Some(format!("is unreachable: {}", error_chain(&error))),
            Ok(()) => is_cut_off.then(|| "has no contact with the leader".to_owned()),
        };
        (member.clone(), fault)
    };
    Members { members: cluster.members.iter().zip(pings).map(judge).collect(), leader: cluster.leader.clone() }
}

async fn ping(cluster: &Cluster, member: &pdpb::Member) -> Result<()> {
    let url = member.client_urls.first().context("it was added, but has not started")?;
    let response = net::fetch(url, cluster.channels.tls.as_ref(), ("GET", "/pd/api/v1/ping"), b"", PROBE_TIMEOUT);
    let status = response.await?.status;
    ensure!(status == 200, "it responds with HTTP status {status}");
    Ok(())
}

impl Members {
    pub(super) fn add_to(&self, report: &mut Report) {
        let to_json = |(member, fault): &(pdpb::Member, Option<String>)| {
            json!({
                "name": member.name,
                "member_id": member.member_id,
                "client_urls": member.client_urls,
                "health": fault.is_none(),
                "is_leader": self.leader.as_ref().is_some_and(|leader| leader.member_id == member.member_id),
            })
        };
        let healthy = self.members.iter().filter(|(_, fault)| fault.is_none()).count();
        let leader = self.leader.as_ref().map_or("no leader".to_owned(), |leader| format!("led by {}", leader.name));
        let text = format!("{healthy} of {} healthy, {leader}", self.members.len());
        report.section("members", self.members.iter().map(to_json).collect::<Value>(), &text);
        if self.leader.is_none() {
            let message = "PD has no leader; a majority of its members must be up".to_owned();
            report.problems.push(Finding::problem("pd-no-leader", &[], message));
        }
        for (member, fault) in &self.members {
            let Some(fault) = fault else { continue };
            report.add([Finding::member_down(member.member_id, &member.name, &member.peer_urls.join(","), fault)]);
        }
    }
}
