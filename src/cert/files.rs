//! The files of `basalt cert`: `NAME.pem` and `NAME-key.pem` for each certificate.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use net::{CertificateInfo, TlsConfig};
use rcgen::KeyPair;

/// The name of the CA's files.
pub(super) const CA: &str = "ca";
const KEY_SUFFIX: &str = "-key";

/// A directory with a CA and its certificates.
pub struct Directory(pub PathBuf);

/// Refuses a name whose files would be elsewhere, or be those of the CA or of another certificate.
pub(super) fn checked_name(name: &str) -> Result<&str> {
    ensure!(name != CA, "{CA}.pem is the CA, which cannot be issued or renewed; use another file name");
    ensure!(
        !name.is_empty() && !name.contains('/') && !name.starts_with('.') && !name.ends_with(KEY_SUFFIX),
        "{name:?} cannot be a file name; use one without `/`, a leading `.` or a trailing `{KEY_SUFFIX}`"
    );
    Ok(name)
}

impl Directory {
    /// Returns the TLS settings of a process that uses the certificate `name`.
    pub fn tls(&self, name: &str) -> TlsConfig {
        let (ca_path, cert_path, key_path) = (self.certificate(CA), self.certificate(name), self.key(name));
        TlsConfig { ca_path, cert_path, key_path, ..TlsConfig::default() }
    }

    pub(super) fn certificate(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.pem"))
    }

    fn key(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}{KEY_SUFFIX}.pem"))
    }

    /// Returns the paths of all certificates, sorted.
    pub(super) fn certificates(&self) -> Result<Vec<PathBuf>> {
        let list = || fs::read_dir(&self.0)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>();
        let mut paths = list().with_context(|| format!("failed to list {}", self.0.display()))?;
        paths
            .retain(|path| path.to_string_lossy().strip_suffix(".pem").is_some_and(|stem| !stem.ends_with(KEY_SUFFIX)));
        paths.sort();
        Ok(paths)
    }

    pub(super) fn refuse_existing(&self, names: &[&str], remedy: &str) -> Result<()> {
        let mut paths = names.iter().flat_map(|name| [self.certificate(name), self.key(name)]);
        match paths.find(|path| path.symlink_metadata().is_ok()) {
            Some(path) => bail!("{} exists; {remedy}", path.display()),
            None => Ok(()),
        }
    }

    /// Reads a certificate and its key.
    pub(super) fn read(&self, name: &str) -> Result<(CertificateInfo, KeyPair)> {
        let (info, path) = (CertificateInfo::read(&self.certificate(name))?, self.key(name));
        let read = || anyhow::Ok(KeyPair::from_pem(&fs::read_to_string(&path)?)?);
        let key = read().with_context(|| format!("failed to read the key {}", path.display()))?;
        ensure!(key.public_key_raw() == info.public_key, "{} is not the key of {name}.pem", path.display());
        Ok((info, key))
    }

    pub(super) fn write_key(&self, name: &str, key: &KeyPair) -> Result<PathBuf> {
        self.write(self.key(name), &key.serialize_pem(), 0o600)
    }

    pub(super) fn write_certificate(&self, name: &str, pem: &str) -> Result<PathBuf> {
        self.write(self.certificate(name), pem, 0o644)
    }

    /// Writes a file atomically, because a running process may reload it.
    fn write(&self, path: PathBuf, text: &str, mode: u32) -> Result<PathBuf> {
        // A service may read the target of a symbolic link.
        let target = path.canonicalize().unwrap_or_else(|_| path.clone());
        let dir = target.parent().unwrap_or(&self.0);
        let temporary = dir.join(format!(".{}.tmp", hex::encode(external_storage::random_iv()?)));
        let write = |path: &Path| {
            fs::create_dir_all(&self.0)?;
            let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
            // A service must still be able to read what another user has replaced.
            if let Ok(old) = path.metadata() {
                std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid())).map_err(|error| {
                    io::Error::other(format!("its owner and group cannot be kept: {error}; run the command as root"))
                })?;
                file.set_permissions(old.permissions())?;
            }
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, path)?;
            File::open(dir)?.sync_all()
        };
        let written = write(&target).inspect_err(|_| drop(fs::remove_file(&temporary)));
        written.with_context(|| format!("failed to write {}", path.display()))?;
        Ok(path)
    }
}
