//! Finds a time zone where Go's `time` package does, and otherwise in the database that the binary bundles.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use coprocessor::types::TimeZone;

/// The directories that follow `$ZONEINFO`.
const DIRECTORIES: [&str; 4] =
    ["/usr/share/zoneinfo", "/usr/share/lib/zoneinfo", "/usr/lib/locale/TZ", "/etc/zoneinfo"];

/// The longest real name has about 40 bytes.
pub(super) const NAME_BYTES_MAX: usize = 128;
/// The largest real file has about 4 KiB.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A zone, and where it was found.
pub(super) struct Rules {
    pub(super) zone: TimeZone,
    pub(super) origin: String,
}

/// Returns whether `name` has the form of a zone's name, and so cannot lead out of a directory.
pub(super) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"/_+-".contains(&byte);
    name.len() <= NAME_BYTES_MAX && !name.starts_with('/') && name.bytes().all(is_allowed)
}

/// Returns whether `name` stands for a machine's own zone.
pub(super) fn is_system(name: &str) -> bool {
    name.eq_ignore_ascii_case("System")
}

/// Returns the zone with a valid name, or the machine's own for `System`. Blocks.
///
/// # Errors
/// If the zone's file cannot be read. Other rules are then no safe substitute.
pub(super) fn load(name: &str) -> Result<Option<Rules>, String> {
    if !is_system(name) {
        return search(name);
    }
    let setting = std::env::var("TZ").unwrap_or_else(|_| "/etc/localtime".into());
    let setting = setting.trim_start_matches(':');
    let found = if setting.starts_with('/') { read(name, Path::new(setting))? } else { search(setting)? };
    Ok(found.or_else(|| bundled("UTC")))
}

pub(super) fn bundled(name: &str) -> Option<Rules> {
    let zone = TimeZone::from_request(plain(name), 0).ok()?;
    Some(Rules { zone, origin: "bundled database".into() })
}

/// Some distributions have a second copy of all zones under `posix/`, and others do not.
fn plain(name: &str) -> &str {
    name.strip_prefix("posix/").filter(|rest| !rest.is_empty() && is_valid_name(rest)).unwrap_or(name)
}

fn search(name: &str) -> Result<Option<Rules>, String> {
    let first = std::env::var_os("ZONEINFO").filter(|path| !path.is_empty()).map(PathBuf::from);
    let directories: Vec<PathBuf> = first.into_iter().chain(DIRECTORIES.map(PathBuf::from)).collect();
    for file in [name, plain(name)] {
        for directory in &directories {
            if let Some(rules) = read(name, &directory.join(file))? {
                return Ok(Some(rules));
            }
        }
    }
    Ok(bundled(name))
}

/// Returns `None` unless `path` is a zone's file.
fn read(name: &str, path: &Path) -> Result<Option<Rules>, String> {
    let failed = |error| format!("failed to read the time zone file {}: {error}", path.display());
    match path.metadata() {
        Ok(metadata) if metadata.is_file() && metadata.len() <= FILE_BYTES_MAX => {
            let zone = TimeZone::from_tzif(name, &std::fs::read(path).map_err(failed)?);
            Ok(zone.map(|zone| Rules { zone, origin: path.display().to_string() }))
        }
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Err(failed(error)),
        _ => Ok(None),
    }
}
