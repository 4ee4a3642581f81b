//! `basalt ctl upgrade`: shows whether the cluster can go back to an older release, and decides that.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use pd_client::{PdClient, UpgradeDecision};
use proto::{ClusterLevels, Level, pdpb};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::Console;
use super::lists::add_releases;
use super::output::{display, table};

const HTTP_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes look for a decision at the interval of their store heartbeats, which is 10 s by default.
const FINALIZE_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, clap::Subcommand)]
pub(super) enum UpgradeCommand {
    /// Show the release of each store and PD member, and whether the cluster can still go back.
    Status,
    /// Keep the cluster at its current level until `finalize`, without a warning in `health`.
    Hold,
    /// Let the nodes use the formats of the new release. Older releases can then never run in the cluster again.
    Finalize,
}

pub(super) async fn run(command: UpgradeCommand, cluster: &Cluster, console: &Console) -> Result<()> {
    let pd = cluster.pd_client().await?;
    let mut status = Status::fetch(cluster, &pd).await?;
    match command {
        UpgradeCommand::Status => {}
        UpgradeCommand::Hold => {
            pd.decide_upgrade(UpgradeDecision { level: status.level(), is_held: true }).await?;
            status = Status::fetch(cluster, &pd).await?;
        }
        UpgradeCommand::Finalize => {
            let level = status.newest();
            let behind = status.below("supported_level", level);
            ensure!(
                behind.is_empty(),
                "the upgrade was not finalized; first start the new release on these, or remove them: {behind}"
            );
            pd.decide_upgrade(UpgradeDecision { level, is_held: false }).await?;
            let deadline = executor::now() + FINALIZE_WAIT;
            loop {
                status = Status::fetch(cluster, &pd).await?;
                if status.levels.lowest >= level || executor::now() >= deadline {
                    break;
                }
                executor::sleep(POLL_INTERVAL).await;
            }
        }
    }
    status.print(console)
}

struct Status {
    /// PD's members, and the stores that are not tombstones. A level that does not apply is null, and an unknown one 0.
    processes: Vec<Value>,
    levels: ClusterLevels,
    decision: Option<UpgradeDecision>,
}

impl Status {
    async fn fetch(cluster: &Cluster, pd: &PdClient) -> Result<Status> {
        let mut stores: Vec<Value> = cluster.all_stores().await?.iter().map(|item| item["store"].clone()).collect();
        stores.retain(|store| store["state_name"] != "Tombstone");
        ensure!(!stores.is_empty(), "the cluster has no stores; start its nodes first");
        let levels = add_releases(&mut stores);
        let mut processes = join_all(cluster.members.iter().map(|member| describe_member(cluster, member))).await;
        processes.extend(stores.iter().map(|store| {
            json!({
                "name": format!("store {}", store["id"]),
                "address": store["address"],
                "release": store["release"],
                "level": store["level"],
                "supported_level": store["supported_level"],
            })
        }));
        Ok(Status { processes, levels, decision: pd.upgrade_decision().await? })
    }

    /// Returns the level that the cluster has, or is rising to.
    fn level(&self) -> Level {
        self.decision.map_or(self.levels.highest, |decision| decision.level.max(self.levels.highest))
    }

    /// Returns the highest level that any process supports.
    fn newest(&self) -> Level {
        self.processes.iter().filter_map(|process| level_of(&process["supported_level"])).fold(self.level(), Level::max)
    }

    /// Lists the processes whose `field` is below `level`.
    fn below(&self, field: &str, level: Level) -> String {
        let found = self.processes.iter().filter(|process| level_of(&process[field]).is_some_and(|own| own < level));
        let names = found.map(|process| format!("{} ({})", display(&process["name"]), display(&process["release"])));
        names.collect::<Vec<_>>().join(", ")
    }

    fn print(&self, console: &Console) -> Result<()> {
        let (level, newest) = (self.level(), self.newest());
        let (rising, behind) = (self.below("level", level), self.below("supported_level", newest));
        let (state, next) = if !rising.is_empty() {
            ("finalizing", format!("these stores follow once they are up and have disk space: {rising}"))
        } else if level == newest {
            ("finalized", "no upgrade is under way".to_owned())
        } else if !behind.is_empty() {
            ("upgrading", format!("still to upgrade: {behind}"))
        } else {
            ("upgraded", "`basalt ctl upgrade finalize` completes the upgrade".to_owned())
        };
        let is_held = self.decision.is_some_and(|decision| decision.is_held);
        let back = (level < newest).then(|| level.release());
        let verdict = match back {
            Some(release) => format!("can go back to {release}"),
            None => format!("cannot run a release before {}", level.release()),
        };
        let fields = ["name", "address", "release", "level"];
        let rows = self.processes.iter().map(|process| fields.map(|name| display(&process[name])).to_vec());
        let held = if is_held { "held " } else { "" };
        let text = format!("{}the cluster is {held}at level {level}, and {verdict}\n{next}\n", table(&fields, rows));
        let json = json!({
            "state": state,
            "level": level,
            "held": is_held,
            "can_go_back_to": back,
            "processes": self.processes,
        });
        console.result(&json, &text)
    }
}

fn level_of(value: &Value) -> Option<Level> {
    value.as_u64()?.try_into().ok().map(Level)
}

async fn describe_member(cluster: &Cluster, member: &pdpb::Member) -> Value {
    let url = member.client_urls.first().map_or("", String::as_str);
    let fetch = async {
        let request = ("GET", "/pd/api/v1/status");
        let response = net::fetch(url, cluster.channels.tls.as_ref(), request, &[], HTTP_TIMEOUT).await.ok()?;
        serde_json::from_slice::<Value>(&response.body).ok().filter(|_| response.status == 200)
    };
    let (release, supported) = if member.git_hash == "basalt" {
        match fetch.await {
            None => (json!("unreachable"), json!(0)),
            Some(status) => (status["basalt_release"].clone(), status["basalt_supported_level"].clone()),
        }
    } else {
        (json!("stock PD"), Value::Null)
    };
    let name = format!("PD member {}", member.name);
    json!({ "name": name, "address": url, "release": release, "level": null, "supported_level": supported })
}
