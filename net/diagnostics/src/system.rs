//! The kernel's settings.

use crate::item::{item, read_text};
use proto::diagnosticspb::ServerInfoItem;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Each network interface adds a few hundred settings.
const SETTINGS_MAX: usize = 16_384;
/// The permission of other users to read a file.
const WORLD_READABLE: u32 = 0o004;

pub(crate) fn items() -> Vec<ServerInfoItem> {
    let huge_pages = read_text("/sys/kernel/mm/transparent_hugepage/enabled");
    vec![
        item("system", "sysctl", settings(Path::new("/proc/sys"))),
        item("system", "kernel", huge_pages.map(|mode| ("transparent_hugepage_enabled", mode))),
    ]
}

/// Reads the settings under `root` that every user may read. The others are skipped even if this process can read them,
/// because they include secret keys.
fn settings(root: &Path) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    let mut directories = vec![(root.to_owned(), String::new())];
    while let Some((directory, prefix)) = directories.pop() {
        for entry in directory.read_dir().into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            let name = format!("{prefix}{}", entry.file_name().display());
            // Entering `binfmt_misc` can trigger a mount.
            if metadata.is_dir() && name != "fs.binfmt_misc" {
                directories.push((entry.path(), name + "."));
            } else if metadata.is_file() && metadata.permissions().mode() & WORLD_READABLE != 0 {
                settings.extend(read_text(entry.path()).map(|value| (name, value)));
            }
            if settings.len() == SETTINGS_MAX {
                return settings;
            }
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_public_settings_are_read() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(root.path().join("net/core")).expect("created");
        for (name, mode) in [("net/core/somaxconn", 0o644), ("net/key", 0o600)] {
            let path = root.path().join(name);
            fs::write(&path, "4096\n").expect("written");
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("changed");
        }
        assert_eq!(settings(root.path()), BTreeMap::from([("net.core.somaxconn".into(), "4096".into())]));
    }
}
