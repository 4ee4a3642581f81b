//! Refuses places in which data would not last: memory, and mount points without their disk. All functions block.
//!
//! A directory need not exist yet. It is then judged by the nearest parent that does.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::direct_file::BUFFERED_ALLOWED;
use super::filesystem;

const MOUNTED: &CStr = c"/proc/self/mounts";

/// A place that is unfit for data, with the remedy.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum UnfitPlace {
    #[error(
        "{} is in memory ({filesystem}), so a reboot would lose its data; use a disk, or --allow-buffered for a test",
        dir.display()
    )]
    Memory { dir: PathBuf, filesystem: String },
    #[error(
        "{} is not mounted, although /etc/fstab lists it, and mounting it later would hide {}; mount it first",
        point.display(),
        dir.display()
    )]
    Unmounted { dir: PathBuf, point: PathBuf },
    #[error(
        "{} is empty and no mount point, so its disk is probably not mounted; mount it, or create {} to use this disk",
        parent.display(),
        dir.display()
    )]
    EmptyParent { dir: PathBuf, parent: PathBuf },
}

/// Fails on tmpfs and ramfs, unless [buffered files](crate::LogFile::allow_buffered) are allowed.
pub fn refuse_memory(dir: &Path) -> Result<(), UnfitPlace> {
    let filesystem = filesystem::name(&existing_part(dir).0);
    if matches!(filesystem.as_str(), "tmpfs" | "ramfs") && !BUFFERED_ALLOWED.load(Ordering::Relaxed) {
        return Err(UnfitPlace::Memory { dir: dir.to_owned(), filesystem });
    }
    Ok(())
}

/// Fails if `dir` belongs on a filesystem of `/etc/fstab` that is not mounted.
pub fn refuse_unmounted(dir: &Path) -> Result<(), UnfitPlace> {
    match unmounted_point(dir, &mount_points(c"/etc/fstab"), &mount_points(MOUNTED)) {
        Some(point) => Err(UnfitPlace::Unmounted { dir: dir.to_owned(), point }),
        None => Ok(()),
    }
}

/// Fails if `dir` would be created in an empty directory that is no mount point, which is how one looks without its disk.
pub fn refuse_empty_parent(dir: &Path) -> Result<(), UnfitPlace> {
    let (parent, missing) = existing_part(dir);
    let is_empty = || parent.read_dir().is_ok_and(|mut entries| entries.next().is_none());
    if !missing.as_os_str().is_empty() && is_empty() && !mount_points(MOUNTED).contains(&parent) {
        return Err(UnfitPlace::EmptyParent { dir: dir.to_owned(), parent });
    }
    Ok(())
}

fn unmounted_point(dir: &Path, listed: &[PathBuf], mounted: &[PathBuf]) -> Option<PathBuf> {
    let resolve = |path: &Path| {
        let (existing, missing) = existing_part(path);
        existing.join(missing)
    };
    let (dir, listed) = (resolve(dir), listed.iter().map(|point| resolve(point)));
    // A chroot does not show its root as mounted.
    let point = listed.filter(|point| dir.starts_with(point) && point.parent().is_some()).max()?;
    let is_mounted = mounted.iter().any(|other| other.starts_with(&point) && dir.starts_with(other));
    (!is_mounted).then(|| point.components().collect())
}

/// Splits `path` into its longest part that exists, without links, and the rest.
fn existing_part(path: &Path) -> (PathBuf, PathBuf) {
    let path = std::path::absolute(path).unwrap_or_default();
    let split = |part: &Path| io::Result::Ok((part.canonicalize()?, path.strip_prefix(part).unwrap_or(part).into()));
    path.ancestors().find_map(|part| split(part).ok()).unwrap_or_default()
}

/// Returns the mount points of a file in the format of `/etc/fstab`, and none if it cannot be read.
fn mount_points(table: &CStr) -> Vec<PathBuf> {
    // SAFETY: both strings are NUL-terminated.
    let file = unsafe { libc::setmntent(table.as_ptr(), c"r".as_ptr()) };
    if file.is_null() {
        return Vec::new();
    }
    // SAFETY: all-zero is a valid value of this plain struct.
    let mut entry: libc::mntent = unsafe { std::mem::zeroed() };
    let (mut line, mut points) = ([0; 2 * libc::PATH_MAX as usize], Vec::new());
    // SAFETY: `file` is open, and `entry` and `line` are valid for writes of their sizes.
    while !unsafe { libc::getmntent_r(file, &raw mut entry, line.as_mut_ptr(), line.len() as libc::c_int) }.is_null() {
        // SAFETY: the call has pointed the field at a NUL-terminated string.
        let point = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(entry.mnt_dir) }.to_bytes()));
        // Swap has `none`.
        points.extend(point.is_absolute().then(|| point.to_owned()));
    }
    // SAFETY: `file` is open, and is not used again.
    unsafe { libc::endmntent(file) };
    points
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;

    use super::*;

    #[test]
    fn a_listed_filesystem_must_be_mounted_below_its_directories() {
        let root = tempfile::tempdir().expect("created");
        let root = root.path().canonicalize().expect("exists");
        let (point, table) = (root.join("raft disk"), root.join("fstab"));
        std::fs::create_dir(&point).expect("created");
        std::os::unix::fs::symlink(&point, root.join("link")).expect("created");
        let name = root.display();
        let text = format!("# disks\n/dev/a / ext4\n/dev/b none swap\nUUID=1\t{name}/raft\\040disk/ xfs nofail 0 2\n");
        std::fs::write(&table, text).expect("written");
        let listed = mount_points(&CString::new(table.as_os_str().as_bytes()).expect("has no NUL"));
        for dir in [point.clone(), point.join("basalt/1"), root.join("link/basalt")] {
            assert_eq!(unmounted_point(&dir, &listed, &["/".into()]), Some(point.clone()));
            assert_eq!(unmounted_point(&dir, &listed, std::slice::from_ref(&point)), None);
        }
        assert_eq!(unmounted_point(&point.join("basalt/1"), &listed, &[point.join("basalt")]), None);
        assert_eq!(unmounted_point(&root.join("raft disk 2"), &listed, &[]), None);
    }
}
