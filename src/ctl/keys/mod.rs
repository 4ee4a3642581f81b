//! The commands that take keys: `get`, `put`, `delete`, `scan`, `watch`, `split`, `mvcc`, `locks` and `compact`.

mod compact;
mod gc_hold;
mod inspect;
mod locks;
mod raw;
mod scope;
mod session;
mod split;
mod tikv;
mod txn;
mod watch;

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::Subcommand;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::{Console, note};
use super::escape;
pub(super) use scope::KeyArgs;
use session::{Mode, Session};

/// Time limit of a read that only serves to explain a result.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Subcommand)]
pub(super) enum KeyCommand {
    /// Print the value of a key.
    Get {
        /// The key, as scan prints it.
        #[arg(allow_hyphen_values = true)]
        key: OsString,
    },
    /// Set a key.
    Put {
        /// The key, as scan prints it.
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// The value, as text without escapes.
        #[arg(allow_negative_numbers = true)]
        value: OsString,
    },
    /// Delete a key. Says so on standard error if it does not exist.
    Delete {
        /// The key, as scan prints it.
        #[arg(allow_hyphen_values = true)]
        key: OsString,
    },
    /// Print key-value pairs in key order.
    Scan {
        /// Start key (inclusive). Defaults to the first key.
        start: Option<OsString>,
        /// End key (exclusive). Defaults to no end.
        end: Option<OsString>,
        /// Maximum number of pairs.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Print the changes of a range as JSON lines, in commit order. Raw keys need API V2.
    Watch(watch::WatchArgs),
    /// Split a region at a key. The boundary is the encoded key, unless the region has only raw API V1 data.
    Split {
        /// The key. Under API V2 it includes the keyspace's prefix, unless --keyspace is given.
        key: OsString,
        /// Use the unencoded key even in an empty region. For API V1 clusters with only raw clients.
        #[arg(long)]
        raw: bool,
    },
    /// Print the lock and all stored versions of a transactional key, newest first.
    Mvcc {
        /// The key, as scan prints it.
        #[arg(allow_hyphen_values = true)]
        key: OsString,
    },
    /// Print the locks of transactions in key order. Resolves none.
    Locks {
        /// Start key (inclusive). Defaults to the first key.
        start: Option<OsString>,
        /// End key (exclusive). Defaults to no end.
        end: Option<OsString>,
        /// Maximum number of locked keys.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Compact the stores' files now, which frees the space of deleted data. Prints the sizes before and after.
    Compact(compact::CompactArgs),
}

/// Runs a command and prints its result.
pub(super) async fn run(command: KeyCommand, args: &KeyArgs, cluster: &Cluster, console: &Console) -> Result<()> {
    ensure!(!(args.literal && console.is_hex), "--literal and --hex exclude each other");
    let keys = Keys { args, cluster, console };
    match command {
        KeyCommand::Get { key } => keys.get(&key).await,
        KeyCommand::Put { key, value } => keys.put(&key, &value).await,
        KeyCommand::Delete { key } => keys.delete(&key).await,
        KeyCommand::Scan { start, end, limit } => {
            keys.scan(&start.unwrap_or_default(), &end.unwrap_or_default(), limit).await
        }
        KeyCommand::Watch(args) => Box::pin(watch::run(&keys, args)).await,
        KeyCommand::Split { key, raw } => keys.split(&key, raw).await,
        KeyCommand::Mvcc { key } => Box::pin(inspect::mvcc(&keys, &key)).await,
        KeyCommand::Locks { start, end, limit } => {
            Box::pin(inspect::locks(&keys, &start.unwrap_or_default(), &end.unwrap_or_default(), limit)).await
        }
        KeyCommand::Compact(args) => Box::pin(compact::run(&keys, args)).await,
    }
}

struct Keys<'a> {
    args: &'a KeyArgs,
    cluster: &'a Cluster,
    console: &'a Console,
}

impl Keys<'_> {
    async fn get(&self, argument: &OsStr) -> Result<()> {
        let (key, client) = (self.parse_key(argument)?, self.args.client(self.cluster).await?);
        match client.get(&key).await? {
            Some(value) => self.console.result(&self.pair_json(&key, &value), &(self.console.value(&value) + "\n")),
            None => match self.explain_absence(&client, &key, argument).await {
                Some(hint) => bail!("not found, but {hint}"),
                None => bail!("not found"),
            },
        }
    }

    async fn put(&self, key: &OsStr, value: &OsStr) -> Result<()> {
        let (key, value) = (self.parse_key(key)?, value.as_encoded_bytes());
        let value = if self.console.is_hex { escape::parse_hex(value)? } else { value.to_vec() };
        let client = self.args.client(self.cluster).await?;
        tikv::check_write(&client).await?;
        client.put(&key, value.into()).await?;
        if exists(&client.other_mode(), &key).await {
            note(&format!("the key was set, but {}", other_mode_hint(&client, "it also exists as a", "key")));
        } else if mixes_modes(&client).await {
            let hint = other_mode_hint(&client, "the cluster holds", "keys");
            note(&format!("the key was set, but the two kinds of keys must not be mixed under API V1, and {hint}"));
        }
        self.console.result(&json!({ "key": self.console.key(&key) }), "")
    }

    /// Deleting a missing key succeeds, so that a script can repeat it, unless the user evidently meant another key.
    async fn delete(&self, argument: &OsStr) -> Result<()> {
        let (key, client) = (self.parse_key(argument)?, self.args.client(self.cluster).await?);
        tikv::check_write(&client).await?;
        let is_deleted = client.delete(&key).await?;
        if !is_deleted {
            match self.explain_absence(&client, &key, argument).await {
                Some(hint) => bail!("nothing was deleted: the key was not found, but {hint}"),
                None => note("nothing was deleted: the key was not found"),
            }
        }
        self.console.result(&json!({ "key": self.console.key(&key), "deleted": is_deleted }), "")
    }

    /// Prints each pair as it arrives, so that memory does not limit a scan. In JSON they form one array.
    async fn scan(&self, start: &OsStr, end: &OsStr, limit: u32) -> Result<()> {
        let (start, end) = (self.parse_key(start)?, self.parse_key(end)?);
        let (client, console) = (self.args.client(self.cluster).await?, self.console);
        let (mut is_empty, mut has_versioned_key) = (true, false);
        let print = |key: &[u8], value: &[u8]| {
            let separator = if std::mem::take(&mut is_empty) { "[" } else { ",\n" };
            has_versioned_key |= client.scope.is_stored_version(key);
            console.print(&match console.is_json {
                true => format!("{separator}{}", escape::json(&self.pair_json(key, value))),
                false => format!("{}\t{}\n", console.key(key), console.value(value)),
            })?;
            Ok(!console.is_closed())
        };
        client.scan((&start, &end), limit, print).await?;
        if console.is_json {
            console.print(if is_empty { "[]\n" } else { "]\n" })?;
        }
        if is_empty && limit > 0 && has_key_in(&client.other_mode(), &start, &end).await {
            note(&format!("no keys were found, but {}", other_mode_hint(&client, "the range has", "keys")));
        } else if has_versioned_key {
            note("some of these keys look like stored versions of transactional keys; use --txn for those");
        }
        Ok(())
    }

    async fn split(&self, key: &OsStr, raw: bool) -> Result<()> {
        let (mut key, is_txn) = (Bytes::from(self.parse_key(key)?), self.args.mode() == Mode::Txn);
        let mut is_encoded = is_txn;
        if self.args.is_explicit() {
            let scope = self.args.client(self.cluster).await?.scope;
            key = scope.full_key(&key);
            is_encoded |= scope.keyspace.is_some();
        }
        ensure!(!(raw && is_encoded), "--raw is only for raw keys under API V1");
        let stores = self.cluster.store_client().await?;
        // The encoded form would sort differently among unencoded keys.
        let is_raw_kv = !is_encoded && (raw || split::has_unencoded_keys(&stores, &key).await?);
        let (mut list, mut text) = (Vec::new(), String::new());
        // Scripts read one line per region.
        if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            text += "region  start .. end\n";
        }
        for region in split::split(&stores, &key, is_raw_kv).await? {
            let (start, end) = (self.console.key(&region.start_key), self.console.key(&region.end_key));
            text += &format!("{}  {start} .. {end}\n", region.id);
            list.push(json!({ "id": region.id, "start_key": start, "end_key": end }));
        }
        self.console.result(&list.into(), &text)
    }

    fn parse_key(&self, argument: &OsStr) -> Result<Vec<u8>> {
        let bytes = argument.as_encoded_bytes();
        match (self.console.is_hex, self.args.literal) {
            (true, _) => escape::parse_hex(bytes),
            (false, true) => Ok(bytes.to_vec()),
            (false, false) => Ok(escape::parse_key(bytes)),
        }
    }

    fn parse_range(&self, start: &OsStr, end: &OsStr) -> Result<(Vec<u8>, Vec<u8>)> {
        let (start, end) = (self.parse_key(start)?, self.parse_key(end)?);
        ensure!(end.is_empty() || start < end, "the start key must be below the end key");
        Ok((start, end))
    }

    fn pair_json(&self, key: &[u8], value: &[u8]) -> Value {
        let mut pair = json!({ "key": self.console.key(key) });
        self.set_value(&mut pair, "value", value);
        pair
    }

    /// A JSON string holds a value without escapes of our own, so a value that is not UTF-8 gets another field.
    fn set_value(&self, object: &mut Value, field: &str, value: &[u8]) {
        match std::str::from_utf8(value) {
            _ if self.console.is_hex => object[field] = hex::encode(value).into(),
            Ok(text) => object[field] = text.into(),
            Err(_) => object[format!("{field}_hex")] = hex::encode(value).into(),
        }
    }

    /// Looks for an existing key that the user may have meant instead of the missing `key`.
    async fn explain_absence(&self, client: &Session, key: &[u8], argument: &OsStr) -> Option<String> {
        let literal = argument.as_encoded_bytes();
        if exists(&client.other_mode(), key).await {
            Some(other_mode_hint(client, "it exists as a", "key"))
        } else if !self.console.is_hex && literal != key && exists(client, literal).await {
            Some("a key with these literal backslashes exists; add --literal".to_owned())
        } else {
            None
        }
    }
}

fn other_mode_hint(client: &Session, before: &str, after: &str) -> String {
    match client.scope.mode {
        Mode::Raw => format!("{before} transactional {after}; add --txn"),
        Mode::Txn => format!("{before} raw {after}; omit --txn"),
    }
}

/// Searches only the first regions, because each put pays for it.
async fn mixes_modes(client: &Session) -> bool {
    const REGIONS: usize = 16;
    let search = async { client.other_mode().has_key_in(b"", b"", REGIONS).await };
    client.scope.keyspace.is_none() && matches!(executor::timeout(HINT_TIMEOUT, Box::pin(search)).await, Ok(Ok(true)))
}

async fn exists(client: &Session, key: &[u8]) -> bool {
    has_key_in(client, key, &[key, &[0]].concat()).await
}

/// A hint must neither fail a command nor hold it up, so any failure counts as false.
async fn has_key_in(client: &Session, start: &[u8], end: &[u8]) -> bool {
    matches!(executor::timeout(HINT_TIMEOUT, client.has_key_in(start, end, usize::MAX)).await, Ok(Ok(true)))
}
