//! The flags of the backup commands.

use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use backup::{
    Archive, BackupOptions, Cluster, ExistingKeys, KeyspaceMatch, Mode, Moment, PointInTime, RestoreOptions, Selection,
};
use bytes::Bytes;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use proto::backup::CompressionType;

use super::protections::refuse_plaintext;
use crate::config::{parse_duration, parse_size};
use crate::security::SecurityArgs;

/// More than any key file has. A longer file, or a device, is not read to its end.
const KEY_FILE_BYTES_MAX: u64 = 1024;
const SORT_BYTES: usize = 128 << 20;
const RESUME_TIME: Duration = Duration::from_secs(3600);

/// The arguments of `basalt backup`.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub(super) command: Option<BackupCommand>,
    #[command(flatten)]
    pub(super) storage: StorageArgs,
    /// Back up a cluster that is encrypted at rest without a key, in plain text.
    #[arg(long)]
    pub(super) allow_plaintext: bool,
    /// Kind of data. Defaults to the one that the range holds.
    #[arg(long, value_parser = PossibleValuesParser::new(["txn", "raw"]).map(|name| mode(&name)))]
    mode: Option<Mode>,
    #[command(flatten)]
    range: RangeArgs,
    /// Timestamp of a transactional backup. Defaults to now.
    #[arg(long, value_name = "TS", value_parser = clap::value_parser!(u64).range(1..))]
    backup_ts: Option<u64>,
    /// Back up only the changes after this timestamp, which is that of an earlier backup.
    #[arg(long, value_name = "TS", value_parser = clap::value_parser!(u64).range(1..))]
    since_ts: Option<u64>,
    /// Compression of the files.
    #[arg(long, default_value = "zstd")]
    #[arg(value_parser = PossibleValuesParser::new(["zstd", "lz4", "snappy"]).map(|name| compression(&name)))]
    compression: CompressionType,
    /// Bytes per second that each node may write; 0 is unlimited.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_rate)]
    rate_limit: u64,
    /// How long GC stays held back after an interruption, so that the backup can be resumed.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_period)]
    gc_ttl: Duration,
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
}

#[derive(clap::Subcommand)]
pub(super) enum BackupCommand {
    /// Check that a backup is finished, and that none of its files is missing, truncated or altered. With a log,
    /// also print the moments that can be restored.
    Verify(VerifyArgs),
    /// Back up every change continuously, so that `basalt restore --to` can restore any moment.
    #[command(subcommand)]
    Log(Box<super::log::LogCommand>),
}

#[derive(clap::Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    pub(super) storage: StorageArgs,
    /// Place of a log backup that continues the backup. To check a log by itself, give it as --storage.
    #[arg(long, value_name = "URL")]
    pub(super) log: Option<String>,
    /// File with the AES key of the log, if that differs from the key of the backup.
    #[arg(long, value_name = "FILE", requires = "log")]
    pub(super) log_encryption_key_file: Option<PathBuf>,
}

/// The arguments of `basalt restore`.
#[derive(clap::Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub(super) storage: StorageArgs,
    #[command(flatten)]
    range: RangeArgs,
    /// ID in the backup of the keyspace to restore into --keyspace. Defaults to that of the same name.
    #[arg(long, value_name = "ID", requires = "keyspace", value_parser = clap::value_parser!(u32).range(..1 << 24))]
    source_keyspace_id: Option<u32>,
    /// Restore each keyspace under its ID in the backup, whatever name that ID has in this cluster.
    #[arg(long, conflicts_with = "source_keyspace_id")]
    keep_keyspace_ids: bool,
    /// Restore into a range that has keys. The backup's keys replace equal ones, and the others stay.
    #[arg(long)]
    allow_non_empty: bool,
    /// Delete all keys of the selected range first, once the files are verified. It then equals the backup or the moment.
    #[arg(long, conflicts_with = "allow_non_empty")]
    replace: bool,
    /// Restore although a log backup or a TiCDC changefeed follows the range. They miss the restored keys.
    #[arg(long)]
    allow_unlogged: bool,
    /// Place of a log backup that was running when the backup was made.
    #[arg(long, value_name = "URL", requires = "to")]
    log: Option<String>,
    /// File with the AES key of the log, if that differs from the key of the backup.
    #[arg(long, value_name = "FILE", requires = "log")]
    log_encryption_key_file: Option<PathBuf>,
    /// Roll the backup forward to this moment: a time like 2030-01-31T09:30:00Z, a timestamp, or `latest`.
    #[arg(long, value_name = "TIME", requires = "log")]
    to: Option<String>,
    /// Leave the keys alone that the log cannot restore to that moment, list their ranges, and restore all others.
    #[arg(long, requires = "log")]
    skip_gaps: bool,
    /// Bytes per second that each node may download; 0 is unlimited.
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_rate)]
    rate_limit: u64,
    /// Key ranges that are restored at a time. Defaults to four for each node.
    #[arg(long, value_name = "RANGES", value_parser = clap::value_parser!(u16).range(1..=1024))]
    concurrency: Option<u16>,
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
}

#[derive(clap::Args)]
pub(super) struct StorageArgs {
    /// Place of the backup: a directory that all nodes share, s3://bucket/prefix, gcs://bucket/prefix or
    /// azure://container/prefix.
    // An `Option`, because `backup verify` leaves the flag of `backup` unset.
    #[arg(short, long, value_name = "URL", required = true)]
    storage: Option<String>,
    /// File with the AES key of the backup, as 32, 48 or 64 hexadecimal digits.
    #[arg(long, value_name = "FILE", conflicts_with = "encryption_key")]
    encryption_key_file: Option<PathBuf>,
    /// The AES key itself. Other users of the machine can see a flag, so prefer the file or the variable.
    #[arg(long, value_name = "HEX", env = "BASALT_ENCRYPTION_KEY", hide_env_values = true)]
    encryption_key: Option<String>,
    /// Print the summary as JSON.
    #[arg(long)]
    pub(super) json: bool,
}

#[derive(clap::Args)]
pub(super) struct RangeArgs {
    /// Name of an API V2 keyspace. --start and --end then omit its prefix. Defaults to all keyspaces.
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Start key (inclusive). Defaults to the first key.
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// End key (exclusive). Defaults to no end.
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Read --start and --end as hexadecimal instead of text.
    #[arg(long)]
    hex: bool,
}

#[derive(clap::Args)]
pub(super) struct ClusterArgs {
    /// Comma-separated PD addresses.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", env = "BASALT_PD")]
    pd: Vec<String>,
    /// How long to retry without progress, for example while a region has no leader.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_period)]
    retry_timeout: Duration,
    #[command(flatten)]
    security: SecurityArgs,
}

impl BackupArgs {
    pub(super) fn options(&self) -> Result<BackupOptions> {
        let BackupArgs { mode, backup_ts, since_ts, compression, rate_limit: bytes_per_second, gc_ttl, .. } = *self;
        let selection = self.range.selection()?;
        Ok(BackupOptions { selection, mode, backup_ts, since_ts, compression, bytes_per_second, gc_ttl })
    }
}

impl RestoreArgs {
    pub(super) async fn point_in_time(&self, archive: &Archive) -> Result<Option<PointInTime>> {
        let (Some(url), Some(to)) = (&self.log, &self.to) else { return Ok(None) };
        let to =
            (to != "latest").then(|| to.parse::<Moment>()).transpose().map_err(|why| anyhow!("invalid --to: {why}"))?;
        Ok(Some(PointInTime {
            log: open_log(archive, url, self.log_encryption_key_file.as_ref()).await?,
            to: to.map(|moment| moment.0),
            skips_gaps: self.skip_gaps,
            sort_bytes: SORT_BYTES,
            threads: threads(),
            gc_ttl: RESUME_TIME,
        }))
    }

    pub(super) fn options(&self) -> Result<RestoreOptions> {
        Ok(RestoreOptions {
            selection: self.range.selection()?,
            keyspace_match: match self.source_keyspace_id {
                Some(id) => KeyspaceMatch::SourceId(id),
                None if self.keep_keyspace_ids => KeyspaceMatch::Id,
                None => KeyspaceMatch::Name,
            },
            existing_keys: match (self.replace, self.allow_non_empty) {
                (true, _) => ExistingKeys::Replace,
                (false, true) => ExistingKeys::Merge,
                (false, false) => ExistingKeys::Refuse,
            },
            allows_unlogged: self.allow_unlogged,
            bytes_per_second: self.rate_limit,
            concurrency: self.concurrency.map(usize::from),
        })
    }
}

impl StorageArgs {
    pub(super) async fn open(&self) -> Result<Archive> {
        let key = read_key(self.encryption_key.clone(), self.encryption_key_file.as_ref())?;
        Ok(Archive::open(self.storage.as_deref().unwrap_or_default(), key).await?)
    }

    /// Fails if the cluster's encrypted data would be written without a key.
    pub(super) async fn check_key(&self, cluster: &Cluster, allows_plaintext: bool) -> Result<()> {
        if allows_plaintext || self.encryption_key.is_some() || self.encryption_key_file.is_some() {
            return Ok(());
        }
        Box::pin(refuse_plaintext(cluster, "give a key with --encryption-key-file, or pass --allow-plaintext")).await
    }
}

/// Returns the size of the blocking pool.
pub(super) fn threads() -> usize {
    executor::usable_cpus().max(2)
}

pub(super) async fn open_log(backup: &Archive, url: &str, key_file: Option<&PathBuf>) -> Result<Archive> {
    Ok(match read_key(None, key_file)? {
        None => backup.with_same_key(url).await?,
        key => Archive::open(url, key).await?,
    })
}

pub(super) fn read_key(text: Option<String>, file: Option<&PathBuf>) -> Result<Option<Bytes>> {
    let mut digits = text.map(String::into_bytes);
    if let Some(path) = file {
        let file = std::fs::File::open(path);
        let read = file.and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(digits.insert(Vec::new())));
        read.with_context(|| format!("failed to read the encryption key from {}", path.display()))?;
    }
    // The decoder's error would quote a part of the key.
    let malformed = |_| anyhow!("the encryption key must have 32, 48 or 64 hexadecimal digits");
    digits.map(|digits| hex::decode(digits.trim_ascii()).map(Bytes::from).map_err(malformed)).transpose()
}

impl RangeArgs {
    pub(super) fn selection(&self) -> Result<Selection> {
        let key = |flag: &str, text: &Option<String>| -> Result<Bytes> {
            let text = text.clone().unwrap_or_default();
            let key = if self.hex { hex::decode(text) } else { Ok(text.into_bytes()) };
            Ok(key.with_context(|| format!("{flag} is not hexadecimal"))?.into())
        };
        Ok(Selection {
            keyspace: self.keyspace.clone(),
            start: key("--start", &self.start)?,
            end: key("--end", &self.end)?,
        })
    }
}

impl ClusterArgs {
    pub(super) async fn connect_to_pd(&self) -> Result<Cluster> {
        let tls = self.security.clone().config().load()?;
        Ok(Box::pin(Cluster::connect_to_pd(&self.pd, tls, self.retry_timeout)).await?)
    }

    pub(super) async fn connect(&self) -> Result<Cluster> {
        let tls = self.security.clone().config().load()?;
        Ok(Box::pin(Cluster::connect(&self.pd, tls, self.retry_timeout)).await?)
    }
}

fn mode(name: &str) -> Mode {
    if name == "raw" { Mode::Raw } else { Mode::Txn }
}

fn compression(name: &str) -> CompressionType {
    CompressionType::from_str_name(&name.to_uppercase()).unwrap_or_default()
}

/// br counts its rate limit in MiB, so a small number without a unit is probably a mistake.
pub(crate) fn parse_rate(text: &str) -> Result<u64> {
    let bytes = parse_size(text)?;
    ensure!(bytes == 0 || bytes >= 1 << 10, "it must be 0 or at least 1KiB; write it with a unit, like 64MiB");
    Ok(bytes)
}

pub(crate) fn parse_period(text: &str) -> Result<Duration> {
    let period = parse_duration(text)?;
    ensure!(period >= Duration::from_secs(1), "it must be at least 1s");
    Ok(period)
}
