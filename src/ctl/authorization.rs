//! `basalt ctl auth`: shows and changes the authorization policy.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use auth::{Access, Change, Grant, Policy};
use clap::Subcommand;
use net::input::Shape;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::{Console, note};
use super::escape;
use super::json_file;
use super::output::{Format, display, items, table};
use super::pd_api::{get, post};

const PATH: &str = "/basalt/authorization";

#[derive(Subcommand)]
pub(super) enum AuthCommand {
    /// Show the mode, the users and the roles.
    Show,
    /// Add and remove users, and their roles. A user is the common name of a certificate.
    #[command(subcommand)]
    User(UserCommand),
    /// Change the grants of roles.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Print all users and roles as JSON.
    Export {
        /// Print the outdated policy that PD has withdrawn after it lost changes.
        #[arg(long)]
        withdrawn: bool,
    },
    /// Replace all users and roles by those of an export.
    Import {
        /// The output of export.
        file: PathBuf,
    },
}

#[derive(Subcommand)]
pub(super) enum UserCommand {
    /// Create a user, or give it more roles.
    Add {
        /// The common name.
        user: String,
        /// Roles with grants, or monitor, gc, cdc, backup, tidb and admin.
        roles: Vec<String>,
    },
    /// Take roles from a user.
    Unassign {
        /// The common name.
        user: String,
        /// The roles.
        #[arg(required = true)]
        roles: Vec<String>,
    },
    /// Remove a user.
    Remove {
        /// The common name.
        user: String,
    },
}

#[derive(Subcommand)]
pub(super) enum RoleCommand {
    /// Grant access to keys. Creates the role, or replaces its grant of the same keys.
    Grant {
        /// The role.
        role: String,
        /// What the role may do with the keys.
        #[arg(value_parser = ["read", "readwrite"])]
        access: String,
        #[command(flatten)]
        keys: Keys,
    },
    /// Remove the grant of exactly these keys.
    Revoke {
        /// The role.
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
    /// Remove a role, also from its users.
    Remove {
        /// The role.
        role: String,
    },
}

/// The keys of a grant. The keyspace is that of the global `--keyspace`.
#[derive(clap::Args)]
pub(super) struct Keys {
    /// Only the keys with this prefix, written as scan prints keys. With --keyspace, it applies within the keyspace.
    #[arg(long, allow_hyphen_values = true)]
    prefix: Option<OsString>,
    /// All keys of the cluster.
    #[arg(long, conflicts_with = "prefix")]
    all_keys: bool,
}

impl AuthCommand {
    /// Returns whether the command takes `--keyspace`.
    pub(super) fn takes_keyspace(&self) -> bool {
        matches!(self, AuthCommand::Role(RoleCommand::Grant { .. } | RoleCommand::Revoke { .. }))
    }
}

impl Keys {
    fn prefix(self, keyspace: Option<&String>, console: &Console) -> Result<Vec<u8>> {
        let has_prefix = self.prefix.is_some();
        let text = self.prefix.unwrap_or_default();
        let prefix =
            if console.is_hex { escape::parse_hex(text.as_bytes())? } else { escape::parse_key(text.as_bytes()) };
        // An empty shell variable must not grant the whole cluster, or a whole keyspace.
        let is_everything = keyspace.is_none() && prefix.is_empty();
        anyhow::ensure!(
            is_everything == self.all_keys,
            "give --keyspace or a --prefix that is not empty, or else --all-keys"
        );
        anyhow::ensure!(!has_prefix || !prefix.is_empty(), "--prefix is empty; omit it for the whole keyspace");
        Ok(prefix)
    }
}

/// Under API V2, a prefix without a keyspace applies to whole keys, which start with a mode and a keyspace's ID.
async fn check_prefix_without_keyspace(prefix: &[u8], cluster: &Cluster) -> Result<()> {
    const REMEDY: &str = "add --keyspace, such as --keyspace DEFAULT";
    let is_v2 = cluster.is_api_v2().await.ok();
    let covered = match prefix {
        _ if is_v2 == Some(false) => return Ok(()),
        [b'r' | b'x', high, middle, low, ..] => {
            format!("keys of the keyspace with the ID {}", u32::from_be_bytes([0, *high, *middle, *low]))
        }
        [b'r' | b'x', ..] => {
            anyhow::ensure!(is_v2.is_none(), "under API V2, this prefix would cover many keyspaces; {REMEDY}");
            "many keyspaces".into()
        }
        [b'm' | b't', ..] => "only keys of a TiDB without a keyspace".into(),
        _ => "no keys".into(),
    };
    note(&format!("under API V2, this prefix covers {covered}; for a prefix within a keyspace, {REMEDY}"));
    Ok(())
}

/// Runs a command and prints its result.
pub(super) async fn run(
    command: AuthCommand,
    keyspace: Option<String>,
    cluster: &Cluster,
    console: &Console,
) -> Result<()> {
    let fetch = async || cluster.http(&get(PATH, Format::Fields)).await;
    let change = match command {
        AuthCommand::Show => return show(&fetch().await?, console),
        AuthCommand::Export { withdrawn } => return export(&fetch().await?, withdrawn, console),
        AuthCommand::Import { file } => {
            let what = format!("failed to read the policy in {}", file.display());
            // A policy refuses unknown fields itself.
            let policy = json_file::read(&file).and_then(|text| json_file::parse(&text, Shape::Any));
            Change::Import { policy: policy.context(what)? }
        }
        AuthCommand::User(UserCommand::Add { user, roles }) => Change::AddUser { user, roles },
        AuthCommand::User(UserCommand::Unassign { user, roles }) => Change::UnassignRoles { user, roles },
        AuthCommand::User(UserCommand::Remove { user }) => Change::RemoveUser { user },
        AuthCommand::Role(RoleCommand::Grant { role, access, keys }) => {
            // PD takes the empty name for DEFAULT.
            anyhow::ensure!(keyspace.as_deref() != Some(""), "--keyspace is empty; name a keyspace, such as DEFAULT");
            let access = if access == "read" { Access::Read } else { Access::ReadWrite };
            let prefix = keys.prefix(keyspace.as_ref(), console)?;
            if keyspace.is_none() && !prefix.is_empty() {
                Box::pin(check_prefix_without_keyspace(&prefix, cluster)).await?;
            }
            Change::Grant { role, access, prefix, keyspace }
        }
        AuthCommand::Role(RoleCommand::Revoke { role, keys }) => {
            Change::Revoke { role, prefix: keys.prefix(keyspace.as_ref(), console)?, keyspace }
        }
        AuthCommand::Role(RoleCommand::Remove { role }) => Change::RemoveRole { role },
    };
    if let Change::AddUser { user, .. } | Change::UnassignRoles { user, .. } | Change::RemoveUser { user } = &change {
        let state = fetch().await?;
        if let Some(key) = ["nodes", "admins"].into_iter().find(|key| items(&state[key]).any(|name| name == user)) {
            note(&format!("security.authorization.{key} names {user:?}, so the policy does not affect this user"));
        }
    }
    let response = cluster.http(&post(PATH, json!(change))).await?;
    console.result(&response, &format!("The policy has version {}.\n", response["version"]))
}

fn export(state: &Value, wants_withdrawn: bool, console: &Console) -> Result<()> {
    let has_withdrawn = !state["withdrawn"].is_null();
    anyhow::ensure!(has_withdrawn || !wants_withdrawn, "PD has no withdrawn policy; omit --withdrawn");
    // A regular export must not replace the last good one by an empty one.
    anyhow::ensure!(
        wants_withdrawn || !has_withdrawn || state["policy"]["users"] != json!({}),
        "PD has withdrawn its outdated policy; import a current export, or review that of --withdrawn"
    );
    console.print(&(escape::json(&state[if wants_withdrawn { "withdrawn" } else { "policy" }]) + "\n"))
}

fn show(state: &Value, console: &Console) -> Result<()> {
    let policy: Policy =
        serde_json::from_value(state["policy"].clone()).context("PD sent an unknown kind of policy")?;
    let configured = [("nodes", "node"), ("admins", "admin")].into_iter().flat_map(|(key, role)| {
        items(&state[key]).map(move |name| vec![display(name), role.to_owned(), "configuration".to_owned()])
    });
    let stored = policy
        .users
        .iter()
        .map(|(user, roles)| vec![user.clone(), Vec::from_iter(roles.iter().cloned()).join(", "), "policy".to_owned()]);
    let grants = policy.roles.iter().flat_map(|(role, grants)| {
        let row = |Grant { access, keyspace, prefix }: &Grant| {
            let keyspace = keyspace.as_ref().map(|keyspace| keyspace.name.clone()).unwrap_or_default();
            vec![role.clone(), display(&json!(access)), keyspace, console.key(prefix)]
        };
        let without_grants = grants.is_empty().then(|| [role, "none", "", ""].map(str::to_owned).into());
        grants.iter().map(row).chain(without_grants).collect::<Vec<_>>()
    });
    let text = format!(
        "PD's mode is {}. The policy has version {}.\n\n{}\n{}",
        display(&state["mode"]),
        policy.version,
        table(&["user", "roles", "source"], configured.chain(stored)),
        table(&["role", "access", "keyspace", "prefix"], grants),
    );
    console.result(state, &text)
}
