//! The current certificates, and their reloading.

use super::certificate::Expiry;
use super::config::{Alpn, RustlsConfigs, TlsConfig, TlsError};
use super::fitness::{Flaw, Flaws, ServerIdentity, host_of};
use base::metrics::Samples;
use executor::Class;
use rustls::{ClientConfig, ServerConfig};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Minimum time between the file checks that new connections trigger.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The certificates of a [`TlsConfig`]. Clones are cheap, share their state, and may be used on any core.
///
/// Changed files are reloaded automatically: at most once per second, a new inbound or outbound connection checks them
/// on the blocking pool. [`Tls::reload_if_changed`] checks them immediately.
#[derive(Clone, derive_more::Debug)]
#[debug("Tls({:?})", _0.config)]
pub struct Tls(Arc<Shared>);

struct Shared {
    config: TlsConfig,
    /// `None` in a tool.
    identity: Mutex<Option<ServerIdentity>>,
    /// Locked only to clone or swap the configurations.
    current: Mutex<RustlsConfigs>,
    /// Locked for the duration of a file check.
    versions: Mutex<SeenVersions>,
    /// The earliest time for the next automatic check, on the executor's clock.
    next_check: AtomicU64,
    swapped_total: AtomicU64,
    refused_total: AtomicU64,
}

/// The numbers of reloads since the certificates were first loaded, and the expiry of the current ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReloadCounts {
    /// Reloads that installed new certificates.
    pub swapped: u64,
    /// Reloads that found invalid files and kept the old certificates.
    pub refused: u64,
    /// When the current certificates expire.
    pub expiry: Expiry,
}

/// The file versions seen by earlier checks.
struct SeenVersions {
    loaded: FileVersions,
    /// The versions that failed to load. They are not retried or logged again.
    invalid: Option<FileVersions>,
    /// The exception: the Unix time from which their certificates are valid.
    retry_at: Option<u64>,
}

/// The result of checking the certificate files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reload {
    /// The files have not changed since the last check.
    Unchanged,
    /// The files have changed, and new connections use the new certificates.
    Swapped,
    /// The files have changed but are invalid. The old certificates stay in use, and the error is logged.
    Refused,
}

type FileVersions = [Option<FileVersion>; 3];

/// Identifies a version of a file by mtime and ctime (seconds, nanoseconds), inode and length. The mtime alone is not
/// enough, because `cp -p` and mounted secrets can set it back.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    modified: (i64, i64),
    changed: (i64, i64),
    inode: u64,
    len: u64,
}

impl FileVersion {
    /// Returns `None` if the file is missing or inaccessible.
    fn of(path: &Path) -> Option<FileVersion> {
        let seen = std::fs::metadata(path).ok()?;
        Some(FileVersion {
            modified: (seen.mtime(), seen.mtime_nsec()),
            changed: (seen.ctime(), seen.ctime_nsec()),
            inode: seen.ino(),
            len: seen.len(),
        })
    }
}

impl Tls {
    pub(super) fn load(config: TlsConfig) -> Result<Tls, TlsError> {
        // Take the versions before reading, so that the next check detects a change in between.
        let loaded = config.paths().map(FileVersion::of);
        let current = Mutex::new(config.build_configs()?);
        let versions = Mutex::new(SeenVersions { loaded, invalid: None, retry_at: None });
        let shared = Shared {
            config,
            identity: Mutex::default(),
            current,
            versions,
            next_check: AtomicU64::new(0),
            swapped_total: AtomicU64::new(0),
            refused_total: AtomicU64::new(0),
        };
        Ok(Tls(Arc::new(shared)))
    }

    /// Returns the reload counts, for metrics.
    pub fn reloads(&self) -> ReloadCounts {
        ReloadCounts {
            swapped: self.0.swapped_total.load(Ordering::Relaxed),
            refused: self.0.refused_total.load(Ordering::Relaxed),
            expiry: lock(&self.0.current).expiry,
        }
    }

    /// Reloads all files if any has changed. Invalid files, such as an expired certificate or a new one with the old
    /// key, leave the current certificates in use. They are logged once, and retried when they change or become valid.
    ///
    /// This blocks on file I/O, so do not call it on a core. Servers and channels call it automatically.
    pub fn reload_if_changed(&self) -> Reload {
        let mut versions = lock(&self.0.versions);
        let seen = self.0.config.paths().map(FileVersion::of);
        if seen == versions.loaded {
            versions.invalid = None;
            return Reload::Unchanged;
        }
        if versions.invalid == Some(seen) && versions.retry_at.is_none_or(|at| executor::unix_time().seconds() < at) {
            return Reload::Unchanged;
        }
        match self.0.config.build_configs().and_then(|configs| self.refuse_new_flaws(configs)) {
            Ok(configs) => {
                *lock(&self.0.current) = configs;
                *versions = SeenVersions { loaded: seen, invalid: None, retry_at: None };
                self.0.swapped_total.fetch_add(1, Ordering::Relaxed);
                tracing::info!(certificate = %self.0.config.cert_path.display(), "reloaded the TLS certificates");
                self.log_warnings();
                Reload::Swapped
            }
            Err(error) => {
                versions.invalid = Some(seen);
                versions.retry_at =
                    if let TlsError::NotYetValid { not_before, .. } = error { Some(not_before) } else { None };
                self.0.refused_total.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%error, "failed to reload the TLS certificates; keeping the old ones");
                Reload::Refused
            }
        }
    }

    /// Makes these the certificates of a node or a PD member. With authorization, `nodes` has the names that it may have.
    pub fn serve_as(&self, nodes: &[String]) {
        lock(&self.0.identity).get_or_insert_default().nodes = nodes.to_vec();
    }

    /// Checks the certificate's name against those of the nodes.
    ///
    /// # Errors
    /// See [`TlsConfig::check_node`].
    pub fn check_node(&self, nodes: &[String]) -> Result<(), TlsError> {
        self.0.config.check_node(nodes)
    }

    /// Adds the addresses or URLs that a server advertises, and logs its [warnings](Self::warnings).
    pub fn advertise(&self, addresses: &[&str]) {
        let hosts = addresses.iter().map(|address| host_of(address).to_owned());
        lock(&self.0.identity).get_or_insert_default().hosts.extend(hosts);
        self.log_warnings();
    }

    /// Describes why peers with the same settings would refuse the current certificate, and what the files skip.
    pub fn warnings(&self) -> Vec<String> {
        self.current_flaws().into_values().collect()
    }

    fn log_warnings(&self) {
        for reason in self.warnings() {
            tracing::warn!(%reason, "TLS connections may fail");
        }
    }

    fn current_flaws(&self) -> Flaws {
        let current = lock(&self.0.current).clone();
        self.flaws(&current)
    }

    fn flaws(&self, configs: &RustlsConfigs) -> Flaws {
        let mut flaws = configs.flaws.clone();
        match &*lock(&self.0.identity) {
            Some(identity) => flaws.extend(identity.flaws(&self.0.config, &configs.certificate)),
            None => drop(flaws.remove(&Flaw::NoServerUsage)),
        }
        flaws
    }

    fn refuse_new_flaws(&self, new: RustlsConfigs) -> Result<RustlsConfigs, TlsError> {
        let known = self.current_flaws();
        match self.flaws(&new).into_iter().find(|(flaw, _)| !known.contains_key(flaw)) {
            Some((_, why)) => Err(TlsError::Unfit(why)),
            None => Ok(new),
        }
    }

    /// Checks the files on the blocking pool, at most once per second. Each new connection calls it before its
    /// handshake, and each scrape of the metrics.
    pub async fn refresh(&self) {
        let now = executor::now();
        let next = self.0.next_check.load(Ordering::Relaxed);
        let claim = (now + CHECK_INTERVAL).0;
        let is_due = now.0 >= next;
        if is_due && self.0.next_check.compare_exchange(next, claim, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            let tls = self.clone();
            executor::blocking(Class::Foreground, move || tls.reload_if_changed()).await;
        }
    }

    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&lock(&self.0.current).server)
    }

    pub(crate) fn client(&self, protocol: Alpn) -> Arc<ClientConfig> {
        let current = lock(&self.0.current);
        Arc::clone(match protocol {
            Alpn::Http1 => &current.http1_client,
            Alpn::Http2 => &current.http2_client,
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

base::metrics! {
    /// The certificates of a process, and their reloads.
    pub const TLS_RELOAD_METRICS("basalt_net_", []) = |counts: ReloadCounts| {
        Counter tls_reloads_total "Reloads that installed new certificates." = counts.swapped;
        Counter tls_reloads_refused_total "Reloads that kept the old certificates: invalid files." = counts.refused;
        Gauge tls_expiry_timestamp_seconds["file"] "The Unix time at which the certificate (`cert`) or its CA (`ca`) expires."
            = Samples::labelled([("cert", counts.expiry.certificate), ("ca", counts.expiry.ca)]
                .into_iter()
                .filter_map(|(file, time)| Some(([file], time?))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::Authority;

    #[test]
    fn changed_files_are_reloaded_and_invalid_ones_are_tried_once() {
        let authority = Authority::new();
        let node = authority.node("node");
        let tls = node.tls();
        let first = tls.server();
        assert_eq!(tls.reload_if_changed(), Reload::Unchanged);

        std::fs::write(node.path().join("key.pem"), "half").expect("a file");
        assert_eq!(tls.reload_if_changed(), Reload::Refused);
        assert_eq!(tls.reload_if_changed(), Reload::Unchanged, "reported once");
        std::fs::remove_file(node.path().join("cert.pem")).expect("the file exists");
        assert_eq!(tls.reload_if_changed(), Reload::Refused, "broken in another way");
        assert!(Arc::ptr_eq(&first, &tls.server()), "the old certificates stay");

        authority.write(&node, "node");
        assert_eq!(tls.clone().reload_if_changed(), Reload::Swapped);
        assert!(!Arc::ptr_eq(&first, &tls.server()), "clones share the certificates");
        assert_eq!(tls.reload_if_changed(), Reload::Unchanged);
        assert_eq!((tls.reloads().swapped, tls.reloads().refused), (1, 2));
    }

    #[test]
    fn files_are_checked_at_most_once_per_second() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            let authority = Authority::new();
            let node = authority.node("node");
            let tls = node.tls();
            let first = tls.server();
            tls.refresh().await;
            authority.write(&node, "node");
            tls.refresh().await;
            assert!(Arc::ptr_eq(&first, &tls.server()), "too early for another check");
            executor::sleep(CHECK_INTERVAL).await;
            tls.refresh().await;
            assert!(!Arc::ptr_eq(&first, &tls.server()), "the interval has passed");
        });
    }

    #[test]
    fn debug_output_has_paths_but_no_key() {
        let node = Authority::new().node("node");
        let text = format!("{:?}", node.tls());
        assert!(text.contains("key.pem") && !text.contains("PRIVATE"), "{text}");
    }
}
