//! `basalt ctl store label`: sets and deletes the labels of a store.

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use super::pd_api::{PdRequest, delete, post};

/// The forms of the command, indented as clap prints them.
pub(super) const USAGE: &str = "basalt ctl store label ID KEY=VALUE... [--rewrite]
       basalt ctl store label ID KEY --delete
       basalt ctl store ID label KEY=VALUE...";

#[derive(clap::Args)]
pub(super) struct LabelArgs {
    /// The store ID, unless it precedes the command, and then the labels as KEY=VALUE or as KEY VALUE.
    #[arg(value_name = "ARGUMENT", required = true)]
    arguments: Vec<String>,
    /// Replace all labels of the store.
    #[arg(long, short, alias = "force", short_alias = 'f')]
    rewrite: bool,
    /// Delete the label with this key.
    #[arg(long, short, conflicts_with = "rewrite")]
    delete: bool,
}

impl LabelArgs {
    /// Returns the request. `store` is the ID that precedes the command.
    pub(super) fn into_request(self, store: Option<u64>) -> Result<PdRequest> {
        let mut arguments = self.arguments.into_iter();
        let store = store.or_else(|| arguments.next()?.parse().ok());
        let store = store.context("the store ID is missing; use `store label ID KEY=VALUE...`")?;
        let path = format!("/store/{store}/label");
        match (self.delete, arguments.as_slice()) {
            (true, [key]) => Ok(PdRequest { body: Some(key.as_str().into()), ..delete(path) }),
            (true, _) => bail!("--delete takes one key; use `store label ID KEY --delete`"),
            (false, labels) => Ok(post(path + if self.rewrite { "?force=true" } else { "" }, parse(labels)?)),
        }
    }
}

fn parse(arguments: &[String]) -> Result<Value> {
    ensure!(!arguments.is_empty(), "the labels are missing; use `store label ID KEY=VALUE...`");
    if let Some(labels) = arguments.iter().map(|label| label.split_once('=')).collect::<Option<Vec<_>>>() {
        return Ok(Value::from_iter(labels));
    }
    let (pairs, rest) = arguments.as_chunks();
    let is_paired = rest.is_empty() && arguments.iter().all(|argument| !argument.contains('='));
    ensure!(is_paired, "expected KEY=VALUE for each label");
    Ok(pairs.iter().map(|[key, value]| (key.as_str(), value.as_str())).collect())
}
