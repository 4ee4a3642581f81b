//! Declares every configuration key: its name, value format, default and description.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use encryption::Method;
use engine::rocks::RocksOptions;
use pd_client::PdOptions;
use serde::{Deserialize, Serialize};
use server::{BackupConfig, CdcConfig, LogBackupConfig, ServiceConfig};
use shard::{GcConfig, LoadSplitConfig, MaintenanceConfig, PessimisticConfig, ShardConfig, SnapshotConfig};

use super::encryption::{MasterKeyType, Secret, secret};
use super::security::redaction;
use super::values::{
    GrpcCompression, LogSyncMode, SstCompression, address, boolean, choice, duration, duration_or_millis, integer,
    list, number, path, ratio, size, size_in_bytes, size_in_kib, size_or_auto, string, table,
};
use crate::logging::{LogFormat, LogLevel};

/// A configuration key.
pub(crate) struct Key {
    /// The dotted name.
    pub(crate) name: &'static str,
    /// Whether the key can change at run time.
    pub(crate) is_online: bool,
    /// The name of the value's serde module.
    #[cfg(test)]
    pub(crate) format: &'static str,
    /// The description in the reference. If the default is `None`, it ends with "Default:" and the derived value.
    #[cfg(test)]
    pub(crate) doc: &'static str,
}

/// Defines [`Config`], its defaults and [`KEYS`]. `#[key]` takes the dotted name and the serde module for the value.
/// `online` after them marks a key that can change at run time. `Sizing::changed` must then pass it on.
macro_rules! keys {
    ($(
        $(#[doc = $doc:literal])+
        #[key($name:literal, $format:literal $(, $online:ident)?)]
        $field:ident: $type:ty = $default:expr,
    )+) => {
        /// A configuration, with one field per key. `None` means that the value is derived at start-up.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct Config {
            $($(#[doc = $doc])+ #[serde(rename = $name, with = $format)] pub $field: $type,)+
        }

        impl Default for Config {
            fn default() -> Config {
                Config { $($field: $default,)+ }
            }
        }

        impl Config {
            /// Takes the value of `key` from `other`.
            #[allow(dead_code, reason = "a PD member's own keys never change")]
            pub(crate) fn copy_key(&mut self, key: &str, other: &Config) {
                match key {
                    $($name => self.$field.clone_from(&other.$field),)+
                    _ => {}
                }
            }
        }

        pub(crate) const KEYS: &[Key] = &[$(Key {
            name: $name,
            is_online: matches!(stringify!($($online)?).as_bytes(), b"online"),
            #[cfg(test)]
            format: $format,
            #[cfg(test)]
            doc: concat!($($doc),+),
        },)+];
    };
}
pub(super) use keys;

keys! {
    /// Memory budget from which all caches and queues are sized; at least 128 MiB. 0 selects the default.
    /// `basalt dev` divides the default among its nodes. Default: 75% of the machine's or the cgroup's memory.
    #[key("memory-usage-limit", "size_or_auto")]
    memory_limit: Option<u64> = None,

    /// `trace`, `debug`, `info`, `warn` or `error`. `BASALT_LOG` overrides it.
    #[key("log.level", "choice", online)]
    log_level: LogLevel = LogLevel::Info,
    /// `text`, or `json` for one object per line.
    #[key("log.format", "choice")]
    log_format: LogFormat = LogFormat::Text,
    /// The log file. If empty, the log goes to standard error.
    #[key("log.file.filename", "path")]
    log_filename: PathBuf = PathBuf::new(),
    /// MiB beyond which the log file is rotated. 0 selects the default.
    #[key("log.file.max-size", "integer")]
    log_max_size: u64 = super::LOG_FILE_MIB,
    /// A rotation deletes the rotated files that are older than this many days. 0 sets no limit.
    #[key("log.file.max-days", "integer")]
    log_max_days: u64 = 0,
    /// Number of rotated files that are kept. 0 sets no limit.
    #[key("log.file.max-backups", "integer")]
    log_max_backups: u64 = 0,

    /// Listen address for clients and other nodes; port 0 picks a free port.
    #[key("server.addr", "address")]
    addr: String = "127.0.0.1:20160".into(),
    /// Address advertised to clients and other nodes. If empty, the listen address. A wildcard host is replaced by the
    /// IP address from which the node reaches PD.
    #[key("server.advertise-addr", "address")]
    advertise_addr: String = String::new(),
    /// Listen address of the HTTP status server; port 0 picks a free port.
    #[key("server.status-addr", "address")]
    status_addr: String = "127.0.0.1:20180".into(),
    /// Status address that PD publishes. If empty, the listen address. A wildcard host is replaced by that of the
    /// advertised address.
    #[key("server.advertise-status-addr", "address")]
    advertise_status_addr: String = String::new(),
    /// Store labels, as a table of strings. The name `injected-fault` is reserved.
    #[key("server.labels", "table")]
    labels: BTreeMap<String, String> = BTreeMap::new(),
    /// `none`, or `gzip` to compress responses for clients that accept it. `deflate` acts as `none`, with a warning.
    #[key("server.grpc-compression-type", "choice")]
    grpc_compression: GrpcCompression = GrpcCompression::None,
    /// Initial HTTP/2 window of a stream, from 64 KiB to 8 MiB; less with a small memory budget. It grows up to
    /// eightfold on a long link.
    #[key("server.grpc-stream-initial-window-size", "size")]
    stream_window_size: u64 = net::ServerConfig::default().stream_window_bytes.into(),
    /// Disk bandwidth limit per node for sending and receiving Raft snapshots; at least 1 MiB, or 0 for no limit.
    #[key("server.snap-io-max-bytes-per-sec", "size", online)]
    snapshot_bytes_per_second: u64 = SnapshotConfig::default().bytes_per_second,

    /// PD's addresses; required.
    #[key("pd.endpoints", "list")]
    pd_endpoints: Vec<String> = Vec::new(),
    /// Interval between refreshes of PD's member list; at least 100 ms. A restart needs one live member in `--pd`.
    #[key("pd.update-interval", "duration")]
    pd_update_interval: Duration = PdOptions::default().update_interval,
    /// Sends requests through a PD follower while the PD leader is unreachable.
    #[key("pd.enable-forwarding", "boolean")]
    pd_forwarding: bool = PdOptions::default().enable_forwarding,

    /// Data directory; required.
    #[key("storage.data-dir", "path")]
    data_dir: PathBuf = PathBuf::new(),
    /// Directory for the Raft logs, normally on a disk of its own. Empty means the data directory. Existing logs stay
    /// where they are, with a warning, until they are moved.
    #[key("raft-engine.dir", "path")]
    raft_log_dir: PathBuf = PathBuf::new(),
    /// TiKV API version, 1 or 2, which sets the format of keys and raw values. Fixed at the first start.
    #[key("storage.api-version", "integer")]
    api_version: u64 = 1,
    /// Longest key that can be written or deleted. Values outside 1 KiB to 32 KiB are clamped with a warning.
    /// Use the same value on all nodes.
    #[key("storage.max-key-size", "size")]
    max_key_size: u64 = ShardConfig::default().key_bytes_max as u64,
    /// Stores a TTL with each raw value. Always on with API V2. Fixed at the first start.
    #[key("storage.enable-ttl", "boolean")]
    enable_ttl: bool = false,
    /// Minimum interval between two checks of a region for expired values.
    #[key("storage.ttl-check-poll-interval", "duration", online)]
    ttl_check_interval: Duration = MaintenanceConfig::default().ttl_interval,
    /// Free disk space below which client writes get `DiskFull`; at most 1024 TiB, or 0 for no reserve.
    /// Default: 5 GiB or 5% of the capacity, whichever is less; at least twice `basalt.replay-cap` per core, up to 10%
    /// of the capacity.
    #[key("storage.reserve-space", "size", online)]
    reserve_space: Option<u64> = None,
    /// Cache of uncompressed SST blocks, shared by all cores. 0 selects the default. Lowering it below its usage empties
    /// it. Default: 40% of the memory budget.
    #[key("storage.block-cache.capacity", "size_or_auto", online)]
    block_cache: Option<u64> = None,
    /// Throttles writes while the compactions of this node lag, also in the regions that it follows.
    #[key("storage.flow-control.enable", "boolean", online)]
    flow_control: bool = MaintenanceConfig::default().flow_control,
    /// Number of overlapping level-0 files at which a shard throttles writes; at least 5. At three times as many it
    /// rejects them with `ServerIsBusy`.
    #[key("storage.flow-control.l0-files-threshold", "integer", online)]
    l0_files_threshold: u64 = MaintenanceConfig::default().l0_files_threshold,
    /// Pending compaction bytes per node at which writes are throttled. Each shard gets an equal share.
    #[key("storage.flow-control.soft-pending-compaction-bytes-limit", "size", online)]
    soft_pending_bytes: u64 = MaintenanceConfig::default().pending_limits.soft_bytes,
    /// Pending compaction bytes per node at which writes are rejected with `ServerIsBusy`; at least the soft limit.
    #[key("storage.flow-control.hard-pending-compaction-bytes-limit", "size", online)]
    hard_pending_bytes: u64 = MaintenanceConfig::default().pending_limits.hard_bytes,

    /// Disk space that SSTs and Raft logs may use. 0 means the whole disk.
    #[key("raftstore.capacity", "size", online)]
    capacity: u64 = 0,
    /// Largest write; not 0. Values above 128 MiB are clamped with a warning. Upgrade all nodes before writing 16 MiB
    /// or more at once.
    #[key("raftstore.raft-entry-max-size", "size")]
    raft_entry_max_size: u64 = ShardConfig::default().entry_max_bytes,
    /// Bytes written to a region between two split checks.
    #[key("raftstore.region-split-check-diff", "size", online)]
    region_split_check_diff: u64 = ShardConfig::default().split_check_diff_bytes,
    /// Interval at which region sizes are checked and ranges with much dead data are compacted; at least 100 ms, or
    /// `0s` to disable these compactions.
    #[key("raftstore.region-compact-check-interval", "duration", online)]
    compact_check_interval: Duration = MaintenanceConfig::default().check_interval,
    /// Lets idle regions hibernate: they send no heartbeats until a request or a failure wakes them.
    #[key("raftstore.hibernate-regions", "boolean")]
    hibernate_regions: bool = ShardConfig::default().hibernates,
    /// Interval between region heartbeats to PD; not 0. On a core with over 1,024 regions, idle ones may skip up to nine.
    #[key("raftstore.pd-heartbeat-tick-interval", "duration", online)]
    pd_heartbeat: Duration = Duration::from_secs(60),
    /// Interval between store heartbeats to PD; not 0.
    #[key("raftstore.pd-store-heartbeat-tick-interval", "duration", online)]
    pd_store_heartbeat: Duration = Duration::from_secs(10),

    /// Size above which a region is split; at least `region-split-size`. Default: 1.5 times `region-split-size`.
    #[key("coprocessor.region-max-size", "size", online)]
    region_max_size: Option<u64> = None,
    /// Size of the regions that a split creates; not 0.
    #[key("coprocessor.region-split-size", "size", online)]
    region_split_size: u64 = ShardConfig::default().region_split_bytes,
    /// Number of keys above which a region is split; at least `region-split-keys`. As in TiKV, only records in the
    /// write CF count, so raw data splits by size alone. Default: 1.5 times `region-split-keys`.
    #[key("coprocessor.region-max-keys", "integer", online)]
    region_max_keys: Option<u64> = None,
    /// Number of keys in the regions that a split creates; not 0.
    #[key("coprocessor.region-split-keys", "integer", online)]
    region_split_keys: u64 = ShardConfig::default().region_split_keys,
    /// Maximum number of split keys that one split check produces; not 0.
    #[key("coprocessor.batch-split-limit", "integer", online)]
    batch_split_limit: u64 = ShardConfig::default().batch_split_limit as u64,

    /// Requests per second from which a region is hot; more than `sample-num`. Reads count, and unlike in TiKV, writes
    /// too. To disable load-based splits, raise this and `byte-threshold`, or set `basalt.split-min-load-share` to 1.
    #[key("split.qps-threshold", "integer", online)]
    split_qps_threshold: u64 = LoadSplitConfig::default().qps_threshold,
    /// Bytes read and written per second from which a region is hot; not 0.
    #[key("split.byte-threshold", "size", online)]
    split_byte_threshold: u64 = LoadSplitConfig::default().byte_threshold,
    /// The difference between the requests on the two sides of a split key, over their sum, must be below this.
    #[key("split.split-balance-score", "ratio", online)]
    split_balance_score: f64 = LoadSplitConfig::default().balance_score,
    /// The fraction of requests whose range spans a split key must be below this.
    #[key("split.split-contained-score", "ratio", online)]
    split_contained_score: f64 = LoadSplitConfig::default().contained_score,
    /// Seconds over which a region must be hot on average before it is split; not 0.
    #[key("split.detect-times", "integer", online)]
    split_detect_times: u64 = LoadSplitConfig::default().detect_times,
    /// Keys that are sampled per second of a hot region; not 0. Multiplied by `detect-times`, at most 10,000.
    #[key("split.sample-num", "integer", online)]
    split_sample_num: u64 = LoadSplitConfig::default().sample_num,
    /// Samples that a split needs; at most `sample-num` times `detect-times`.
    #[key("split.sample-threshold", "integer", online)]
    split_sample_threshold: u64 = LoadSplitConfig::default().sample_threshold,

    /// Threads for flushes and compactions, from 1 to 1024. Default: one per core, from 4 to 64.
    #[key("rocksdb.max-background-jobs", "integer", online)]
    background_jobs: Option<u64> = None,

    /// Acknowledges a pessimistic lock before it is applied. A leader crash can lose the lock, which the transaction
    /// detects at prewrite.
    #[key("pessimistic-txn.pipelined", "boolean", online)]
    pipelined_locks: bool = PessimisticConfig::default().pipelined,
    /// The longest wait of a lock request, after which the client retries it; not 0. A number is in milliseconds.
    #[key("pessimistic-txn.wait-for-lock-timeout", "duration_or_millis", online)]
    lock_wait_timeout: Duration = PessimisticConfig::default().wait_max,
    /// Keeps pessimistic locks in the leader's memory only. Requires `pipelined`.
    #[key("pessimistic-txn.in-memory", "boolean", online)]
    in_memory_locks: bool = PessimisticConfig::default().in_memory,
    /// Memory for in-memory pessimistic locks per region.
    #[key("pessimistic-txn.in-memory-peer-size-limit", "size_in_kib", online)]
    region_lock_memory: u64 = PessimisticConfig::default().region_bytes_max as u64,
    /// Memory for in-memory pessimistic locks per node. Default: 100 MiB, at most 1/32 of the memory budget.
    #[key("pessimistic-txn.in-memory-instance-size-limit", "size_in_kib", online)]
    node_lock_memory: Option<u64> = None,

    /// Interval at which leaders advance the resolved timestamp and report it to followers and PD; at least 100 ms,
    /// or `0s` to disable. Regions that serve stale reads also advance it once per second.
    #[key("resolved-ts.advance-ts-interval", "duration", online)]
    advance_ts_interval: Duration = ShardConfig::default().advance_ts_interval,

    /// Key ranges that backups copy at a time, each on about one thread; from 1 to 64. Default: half the cores, from 1
    /// to 8.
    #[key("backup.num-threads", "integer", online)]
    backup_threads: Option<u64> = None,
    /// Size of the keys and values, before compression, at which a backup starts new files; from 64 KiB to 4 GiB.
    #[key("backup.sst-max-size", "size", online)]
    backup_sst_max_size: u64 = BackupConfig::default().piece_bytes,

    /// Interval at which Top SQL's collector gets the usage of each second; from 500 ms to 500 s.
    #[key("resource-metering.report-receiver-interval", "duration")]
    metering_interval: Duration = server::MeteringConfig::default().report_interval,
    /// Tags that Top SQL's collector gets for each second, by CPU time; at most 5000. The others are summed under the
    /// empty tag.
    #[key("resource-metering.max-resource-groups", "integer")]
    metering_tags: u64 = server::MeteringConfig::default().tags_max as u64,

    /// Interval at which change feeds get their rows and a resolved timestamp; from 10 ms to 1 minute. A core takes at
    /// least 75 µs for each of its subscriptions. A stream of over 50 tables takes 2 ms for each, up to 1 s.
    #[key("cdc.min-ts-interval", "duration", online)]
    cdc_interval: Duration = CdcConfig::default().interval,
    /// Subscriptions per node that read their past changes at a time; from 1 to 1024.
    #[key("cdc.incremental-scan-concurrency", "integer", online)]
    cdc_scans: u64 = CdcConfig::default().scans as u64,
    /// Bytes of past changes that a node sends per second; at least 1 MiB, or 0 for no limit.
    #[key("cdc.incremental-scan-speed-limit", "size", online)]
    cdc_scan_bytes_per_second: u64 = CdcConfig::default().scan_bytes_per_second,
    /// Memory for subscriptions, their locks and their unsent changes; at least 16 MiB. It comes out of the budget's
    /// reserve. Default: a sixteenth of the budget, from 16 to 512 MiB.
    #[key("cdc.sink-memory-quota", "size")]
    cdc_memory: Option<u64> = None,

    /// Whether the node takes part in log backups. Otherwise `br log start` refuses the cluster, and a task fails.
    #[key("log-backup.enable", "boolean")]
    log_backup_enabled: bool = true,
    /// The longest time between two flushes of a task of `br log`; at least 1s. `basalt backup log` has a flag instead.
    #[key("log-backup.max-flush-interval", "duration", online)]
    log_backup_interval: Duration = LogBackupConfig::default().flush_interval,
    /// Regions whose past changes a node reads at a time for the log backup; from 1 to 1024.
    #[key("log-backup.initial-scan-concurrency", "integer", online)]
    log_backup_scans: u64 = LogBackupConfig::default().scans as u64,
    /// Bytes of past changes that a node logs per second; at least 1 MiB, or 0 for no limit.
    #[key("log-backup.initial-scan-rate-limit", "size", online)]
    log_backup_scan_rate: u64 = LogBackupConfig::default().scan_bytes_per_second,

    /// GC sweeps a region when enough of it is garbage: 1.1 means 10%. Values from 0 to 1 act like 1, and those
    /// above 1.5 like 1.5. A negative value stops all GC.
    #[key("gc.ratio-threshold", "number", online)]
    gc_ratio: f64 = shard::NodeResources::DEFAULT_GC_RATIO,
    /// Lets compactions drop versions below the GC safe point, in addition to the GC worker.
    #[key("gc.enable-compaction-filter", "boolean", online)]
    gc_compaction_filter: bool = true,

    /// Trusted CA certificates (PEM). With the three paths set, every port requires mutual TLS. Changed files are
    /// reloaded without a restart.
    #[key("security.ca-path", "path")]
    ca_path: PathBuf = PathBuf::new(),
    /// The node's certificate, followed by any intermediate certificates (PEM).
    #[key("security.cert-path", "path")]
    cert_path: PathBuf = PathBuf::new(),
    /// Private key of the certificate (PEM).
    #[key("security.key-path", "path")]
    key_path: PathBuf = PathBuf::new(),
    /// Common names or DNS names that client certificates may have. An empty list admits every certificate of the CA.
    #[key("security.cert-allowed-cn", "list")]
    cert_allowed_cn: Vec<String> = Vec::new(),
    /// Host names under which a browser is served without TLS, besides IP addresses, `localhost` and the process's own.
    #[key("security.browser-hosts", "list")]
    browser_hosts: Vec<String> = Vec::new(),
    /// URLs of storage and KMS servers that may receive the tokens of a node's own cloud credentials, besides those of
    /// AWS, Google and Azure.
    #[key("security.credential-endpoints", "list")]
    credential_endpoints: Vec<String> = Vec::new(),
    /// `off`, `log` or `enforce`. With `enforce`, a client may do only what the roles of its certificate's common name
    /// allow. `log` only logs what `enforce` would refuse. Both need mutual TLS.
    #[key("security.authorization.mode", "choice")]
    authorization_mode: auth::Mode = auth::Mode::Off,
    /// Common names of the certificates of all nodes and PD members. They may do everything.
    #[key("security.authorization.nodes", "list")]
    authorization_nodes: Vec<String> = Vec::new(),
    /// Common names that have the role `admin` whatever the policy says.
    #[key("security.authorization.admins", "list")]
    authorization_admins: Vec<String> = Vec::new(),
    /// `true` or `"on"` logs `?` for keys and values, and `"marker"` logs `‹HEX›`. Both hide keys in the web console.
    /// With a master key, the default is `true`.
    #[key("security.redact-info-log", "redaction")]
    redact_info_log: base::redact::Mode = base::redact::Mode::Off,
    /// Encryption of new data: `plaintext`, `aes128-ctr`, `aes192-ctr`, `aes256-ctr` or `sm4-ctr`. Any but `plaintext`
    /// needs a master key, and also encrypts existing plain text in the background.
    #[key("security.encryption.data-encryption-method", "choice")]
    data_encryption_method: Method = Method::Plaintext,
    /// The age at which the data key for new data is replaced; at least 1 s.
    #[key("security.encryption.data-key-rotation-period", "string")]
    data_key_rotation_period: String = "7d".into(),
    /// A past time, such as `"2026-01-31T09:30:00Z"`. All data under older data keys is rewritten with a new one.
    #[key("security.encryption.retire-data-keys-before", "string")]
    retire_data_keys_before: String = String::new(),
    /// Where the master key is: `file`, `kms`, or `plaintext` for none. A directory that was ever encrypted needs it.
    #[key("security.encryption.master-key.type", "choice")]
    master_key_type: MasterKeyType = MasterKeyType::Plaintext,
    /// For `file`: a file with 64 hexadecimal digits.
    #[key("security.encryption.master-key.path", "path")]
    master_key_path: PathBuf = PathBuf::new(),
    /// For `kms`: `aws`, `gcp` or `azure`. Empty means `aws`.
    #[key("security.encryption.master-key.vendor", "string")]
    master_key_vendor: String = String::new(),
    /// For `kms`: the key. Its ID, ARN or alias in AWS, `projects/P/locations/L/keyRings/R/cryptoKeys/K` in Google
    /// Cloud, and `NAME` or `NAME/VERSION` in Azure.
    #[key("security.encryption.master-key.key-id", "string")]
    master_key_id: String = String::new(),
    /// For `aws`: the region. If empty, that of the AWS environment. Has no effect with other vendors.
    #[key("security.encryption.master-key.region", "string")]
    master_key_region: String = String::new(),
    /// For `kms`: the URL of the service. If empty, the vendor's. For `azure`, `keyvault-url` goes before it.
    #[key("security.encryption.master-key.endpoint", "string")]
    master_key_endpoint: String = String::new(),
    /// For `aws`: the access key ID. If empty, AWS's usual credentials apply. `/config` hides it.
    #[key("security.encryption.master-key.aws.access-key", "secret")]
    master_key_access_key: Secret = Secret::default(),
    /// For `aws`: the secret access key. `/config` hides it.
    #[key("security.encryption.master-key.aws.secret-access-key", "secret")]
    master_key_secret_key: Secret = Secret::default(),
    /// For `gcp`: the JSON file with the credentials. If empty, Google's usual credentials apply.
    #[key("security.encryption.master-key.gcp.credential-file-path", "string")]
    master_key_gcp_credentials: String = String::new(),
    /// For `azure`: the tenant of the application.
    #[key("security.encryption.master-key.azure.tenant-id", "string")]
    master_key_azure_tenant: String = String::new(),
    /// For `azure`: the ID of the application, or of a managed identity.
    #[key("security.encryption.master-key.azure.client-id", "string")]
    master_key_azure_client: String = String::new(),
    /// For `azure`: the URL of the vault.
    #[key("security.encryption.master-key.azure.keyvault-url", "string")]
    master_key_azure_vault: String = String::new(),
    /// Has no effect: the process draws the bytes of a key itself.
    #[key("security.encryption.master-key.azure.hsm-name", "string")]
    master_key_azure_hsm_name: String = String::new(),
    /// Has no effect: the process draws the bytes of a key itself.
    #[key("security.encryption.master-key.azure.hsm-url", "string")]
    master_key_azure_hsm_url: String = String::new(),
    /// For `azure`: the application's secret. `/config` hides it.
    #[key("security.encryption.master-key.azure.client-secret", "secret")]
    master_key_azure_secret: Secret = Secret::default(),
    /// For `azure`: the application's certificate and RSA key, in PEM. `/config` hides it.
    #[key("security.encryption.master-key.azure.client-certificate", "secret")]
    master_key_azure_certificate: Secret = Secret::default(),
    /// For `azure`: a file with the same.
    #[key("security.encryption.master-key.azure.client-certificate-path", "string")]
    master_key_azure_certificate_path: String = String::new(),
    /// Must be empty: a PKCS#12 file has to be converted to PEM.
    #[key("security.encryption.master-key.azure.client-certificate-password", "secret")]
    master_key_azure_password: Secret = Secret::default(),
    /// As for `master-key`. A start that needs this key encrypts the data keys with `master-key` again.
    #[key("security.encryption.previous-master-key.type", "choice")]
    previous_key_type: MasterKeyType = MasterKeyType::Plaintext,
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.path", "path")]
    previous_key_path: PathBuf = PathBuf::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.vendor", "string")]
    previous_key_vendor: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.key-id", "string")]
    previous_key_id: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.region", "string")]
    previous_key_region: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.endpoint", "string")]
    previous_key_endpoint: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.aws.access-key", "secret")]
    previous_key_access_key: Secret = Secret::default(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.aws.secret-access-key", "secret")]
    previous_key_secret_key: Secret = Secret::default(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.gcp.credential-file-path", "string")]
    previous_key_gcp_credentials: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.tenant-id", "string")]
    previous_key_azure_tenant: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.client-id", "string")]
    previous_key_azure_client: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.keyvault-url", "string")]
    previous_key_azure_vault: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.hsm-name", "string")]
    previous_key_azure_hsm_name: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.hsm-url", "string")]
    previous_key_azure_hsm_url: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.client-secret", "secret")]
    previous_key_azure_secret: Secret = Secret::default(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.client-certificate", "secret")]
    previous_key_azure_certificate: Secret = Secret::default(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.client-certificate-path", "string")]
    previous_key_azure_certificate_path: String = String::new(),
    /// As for `master-key`.
    #[key("security.encryption.previous-master-key.azure.client-certificate-password", "secret")]
    previous_key_azure_password: Secret = Secret::default(),
    /// Has no effect: each file names its own key.
    #[key("security.encryption.enable-file-dictionary-log", "boolean")]
    enable_file_dictionary_log: bool = true,
    /// Has no effect: each file names its own key.
    #[key("security.encryption.file-dictionary-rewrite-threshold", "size")]
    file_dictionary_rewrite_threshold: u64 = 1_000_000,

    /// Cache of recently read rows, for all shards together. 0 disables it. Default: 1/8 of the block cache.
    #[key("basalt.row-cache", "size", online)]
    row_cache: Option<u64> = None,
    /// The most that the cache of repeatedly scanned ranges takes out of the block cache, for all shards together. 0
    /// disables it, and the maximum is 3/4 of the block cache. Default: 1/2 of the block cache.
    #[key("basalt.range-cache", "size", online)]
    range_cache: Option<u64> = None,
    /// Whether reads without a timestamp, such as raw reads, ask a quorum instead of relying on the leader's lease. That
    /// costs a round trip, and keeps them right on a machine that can be paused with all of its clocks.
    #[key("basalt.quorum-reads", "boolean")]
    quorum_reads: bool = false,
    /// For tests: compares the range cache and the bounds of conflict checks with the stored data before each use, and
    /// stops the node if they differ. It blocks the cores, so latencies rise sharply.
    #[key("basalt.verify-caches", "boolean")]
    verify_caches: bool = false,
    /// Data block size of new SSTs, from 1 KiB to 1 MiB.
    #[key("basalt.block-size", "size_in_bytes")]
    block_size: u64 = RocksOptions::default().block_bytes as u64,
    /// The longest value that a one-phase commit stores in its write record; from 255 bytes, as in TiKV, to 16 KiB. Such
    /// a value needs no second lookup, but slows down scans that need only keys.
    #[key("basalt.inline-value-size", "size")]
    inline_value_size: u64 = ServiceConfig::default().inline_value_bytes as u64,
    /// Compression of the last level: `lz4`, or `zstd` for smaller files and more CPU per cache miss.
    #[key("basalt.bottommost-compression", "choice")]
    bottommost_compression: SstCompression = SstCompression::Lz4,
    /// An SST that is hardly read for this long is rewritten with zstd, in any level; at least 1 s, or 0 for never. It
    /// gets LZ4 once it is read often, unless `basalt.bottommost-compression` is `zstd`.
    #[key("basalt.cold-compression-after", "duration")]
    cold_after: Duration = MaintenanceConfig::default().cold_after,
    /// Raft log that a restart may have to replay, per shard; from four log segments (64 MiB unless
    /// `basalt.log-segment-size` is set) to 1024 TiB. A shard flushes at half of it. Default: 256 MiB, less with a
    /// small memory budget.
    #[key("basalt.replay-cap", "size")]
    replay_cap: Option<u64> = None,
    /// A shard flushes early once its memtables reach this size and a quarter of the size of its SSTs, unless a quarter
    /// of their contents is locks and write records; at least 1 MiB.
    #[key("basalt.flush-min-size", "size")]
    flush_min_size: u64 = ShardConfig::default().flush_bytes_min,
    /// Size of a Raft log file: a multiple of 4 KiB, up to 1 GiB. Default: 16 MiB, at most a quarter of
    /// `basalt.replay-cap`.
    #[key("basalt.log-segment-size", "size")]
    log_segment_size: Option<u64> = None,
    /// Makes a start move existing Raft logs to `raft-engine.dir`, or to the data directory if that key is empty.
    #[key("basalt.move-raft-logs", "boolean")]
    move_raft_logs: bool = false,
    /// How Raft log writes are made durable: `fdatasync`, `dsync` or `auto`. `auto` selects `dsync` unless a probe at
    /// start-up finds it more than twice as slow.
    #[key("basalt.log-sync", "choice")]
    log_sync: LogSyncMode = LogSyncMode::Auto,
    /// Flushed Raft log that each shard keeps for lagging followers; at most 1 TiB. Default: four times
    /// `basalt.replay-cap`.
    #[key("basalt.log-retention", "size")]
    log_retention: Option<u64> = None,
    /// Time added to the election timeout of 0.6 to 1.1 s, for links that often pause; at most 1m. Twice the measured
    /// round trip is added in any case. Nodes may differ in it.
    #[key("basalt.election-delay", "duration")]
    election_delay: Duration = Duration::ZERO,
    /// A shard gives up its leaders when a Raft log write takes longer than this; not 0.
    #[key("basalt.log-stall", "duration")]
    log_stall: Duration = ShardConfig::default().log_stall,
    /// Under lasting overload, a core rejects the requests that it could not serve within this time; at least 1 ms, or
    /// `0s` to reject none.
    #[key("basalt.latency-target", "duration", online)]
    latency_target: Duration = ServiceConfig::default().latency_target,
    /// Requests that take at least this long are reported in the log and the console.
    #[key("basalt.slow-request-threshold", "duration", online)]
    slow_request_threshold: Duration = ServiceConfig::default().slow_request_threshold,
    /// A hot region is split only while it has more than this fraction of its shard's load. 0 splits as far as TiKV
    /// does, which breaks up batches of requests. 1 disables load-based splits.
    #[key("basalt.split-min-load-share", "ratio", online)]
    split_load_share_min: f64 = LoadSplitConfig::default().load_share_min,
    /// How many cores connect to each other node, each with two connections. The other cores send through them. 0 means
    /// one in eight, at least 2 and at most 4.
    #[key("basalt.raft-connections", "integer")]
    raft_connections: u64 = 0,
    /// Open connections from which clients are refused, rounded up to a multiple of the cores. Other nodes and health
    /// checks have a reserve. 0 derives it from the memory budget and the limit of open files.
    #[key("basalt.max-connections", "integer")]
    max_connections: u64 = 0,
    /// Limit on the Raft log writes of all cores together. Writes above 128 KiB are exempt, and none waits for more than
    /// 50 ms. With 0, a busy shard spaces its writes by up to 0.8 ms, and the node sets a limit only while its writes queue
    /// at the disk.
    #[key("basalt.log-writes-per-second", "integer", online)]
    log_writes_per_second: u64 = 0,
    /// Disk bandwidth per node for background work, with flushes and compactions but not imports; at least 1 MiB,
    /// or 0 for no fixed limit. The node lowers it while its Raft logs are slow. Flushes may exceed it while other work
    /// waits for one.
    #[key("basalt.background-io-max-bytes-per-sec", "size", online)]
    background_bytes_per_second: u64 = 0,
    /// Read rate per node of the background verification of SST checksums. 0 disables it. Default: what a pass
    /// within `basalt.scrub-interval` needs, and at least 8 MiB.
    #[key("basalt.scrub-max-bytes-per-sec", "size", online)]
    scrub_bytes_per_second: Option<u64> = None,
    /// Interval between two verification passes; at least 1 s.
    #[key("basalt.scrub-interval", "duration", online)]
    scrub_interval: Duration = MaintenanceConfig::default().scrub_interval,
    /// Read rate per node of the background comparison of replicas, before compression; at least 1 MiB. At the default
    /// rate, a pass over 2 TB takes three days.
    #[key("basalt.compare-max-bytes-per-sec", "size", online)]
    compare_bytes_per_second: u64 = ShardConfig::default().compare.bytes_per_second,
    /// Interval between the starts of two comparison passes; at least 1 s. `0s` on all nodes disables them.
    #[key("basalt.compare-interval", "duration", online)]
    compare_interval: Duration = ShardConfig::default().compare.interval,
    /// How far the GC safe point trails the current time in a cluster without TiDB; at least 1 s, or `0s` to let clients
    /// advance it. GC removes older versions and resolves the locks of older transactions. A region rejects an older
    /// read or prewrite once it has removed versions that the request might need.
    #[key("basalt.gc-life-time", "duration")]
    gc_life_time: Duration = GcConfig::default().life_time,
    /// Bandwidth limit per node for backups that have no rate limit of their own; at least 1 MiB, or 0 for no limit.
    #[key("basalt.backup-io-max-bytes-per-sec", "size", online)]
    backup_bytes_per_second: u64 = BackupConfig::default().default_bytes_per_second,
    /// Memory for the locks and the unwritten changes of a log backup, and for the files of `br restore point`; at least
    /// 16 MiB. It comes out of the budget's reserve. Default: a sixteenth of the budget, from 16 to 512 MiB.
    #[key("basalt.log-backup-memory", "size")]
    log_backup_memory: Option<u64> = None,
    /// Interval at which a node fetches the GC safe point from PD; at least 100 ms.
    #[key("basalt.gc-poll-interval", "duration", online)]
    gc_poll_interval: Duration = GcConfig::default().poll_interval,
    /// Bandwidth limit per node for the reads and deletes of GC, and again for size checks; at least 1 MiB, or 0 for no
    /// limit. GC exceeds the default once the garbage that is due would take more than 10 minutes to read.
    /// Inline values that GC reads count only against the disk budget. Default: 32 MiB.
    #[key("basalt.gc-io-max-bytes-per-sec", "size", online)]
    gc_bytes_per_second: Option<u64> = None,
}
