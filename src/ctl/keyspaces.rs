//! `basalt ctl keyspace`: lists, shows and creates the keyspaces of API V2.

use anyhow::Result;
use clap::Subcommand;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::{Console, note};
use super::output::{Format, display, items, render, table};
use super::pd_api::{get, post, url_escape};

const PATH: &str = "/pd/api/v2/keyspaces";

#[derive(Subcommand)]
pub(super) enum KeyspaceCommand {
    /// List the keyspaces.
    List,
    /// Show a keyspace.
    Show { name: String },
    /// Create a keyspace.
    Create { name: String },
}

/// Runs a command and prints its result.
pub(super) async fn run(command: KeyspaceCommand, cluster: &Cluster, console: &Console) -> Result<()> {
    let request = match command {
        KeyspaceCommand::List => return list(cluster, console).await,
        KeyspaceCommand::Show { name } => get(format!("{PATH}/{}", url_escape(name)), Format::Fields),
        KeyspaceCommand::Create { name } => post(PATH, json!({ "name": name })),
    };
    let keyspace = cluster.http(&request).await?;
    if request.method == "POST" && cluster.is_api_v2().await.is_ok_and(|is_v2| !is_v2) {
        note("no client can use this keyspace, because the cluster has API V1; keyspaces need storage.api-version = 2");
    }
    console.result(&keyspace, &render(Format::Fields, &keyspace))
}

async fn list(cluster: &Cluster, console: &Console) -> Result<()> {
    let (mut keyspaces, mut token) = (Vec::<Value>::new(), String::new());
    loop {
        let path = format!("{PATH}?limit=1000&page_token={}", url_escape(&token));
        let page = cluster.http(&get(path, Format::Fields)).await?;
        keyspaces.extend(items(&page["keyspaces"]).cloned());
        token = display(&page["next_page_token"]);
        if token.is_empty() {
            break;
        }
    }
    let columns = ["id", "name", "state"];
    let text = table(&columns, keyspaces.iter().map(|keyspace| columns.map(|name| display(&keyspace[name])).to_vec()));
    console.result(&keyspaces.into(), &text)
}
