//! A small private filesystem that a test can fill and empty.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A tmpfs that is unmounted on drop. Processes with open files in it must exit first.
pub struct SmallDisk {
    dir: tempfile::TempDir,
}

impl SmallDisk {
    /// Mounts a tmpfs of the given size. Prints a notice and returns `None` if that is not permitted.
    ///
    /// # Panics
    /// If the mount point cannot be created.
    pub fn mount(mebibytes: u64) -> Option<SmallDisk> {
        let dir = tempfile::tempdir().expect("a directory");
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "tmpfs"]).arg(dir.path());
        let mounted = command.stdin(Stdio::null()).stderr(Stdio::null()).status();
        if mounted.is_ok_and(|status| status.success()) {
            return Some(SmallDisk { dir });
        }
        test_support::skip("it cannot mount a tmpfs; this needs root");
        None
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    fn ballast(&self) -> PathBuf {
        self.dir.path().join("ballast")
    }

    /// Returns the free space in bytes.
    ///
    /// # Panics
    /// If `df` fails.
    pub fn free_bytes(&self) -> u64 {
        let output = Command::new("df").args(["--output=avail", "-B1"]).arg(self.path()).output().expect("df runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().nth(1).and_then(|line| line.trim().parse().ok()).expect("a number")
    }

    /// Grows a ballast file until only `bytes` are free. Avoid large concurrent writes: a tmpfs allocates page by page,
    /// which can take a second, and undoes the whole allocation if the last page is unavailable.
    ///
    /// # Panics
    /// If the file cannot be grown.
    pub fn leave_free(&self, bytes: u64) {
        let mut file = File::options().create(true).append(true).open(self.ballast()).expect("a file");
        let (offset, more) = (file.metadata().expect("the file size").len(), self.free_bytes().saturating_sub(bytes));
        let range = [format!("--offset={offset}"), format!("--length={}", more.max(1))];
        let allocated = Command::new("fallocate").args(range).arg(self.ballast()).status();
        assert!(bytes == 0 || allocated.is_ok_and(|status| status.success()), "failed to allocate {more} bytes");
        // Fill the remainder until a write fails.
        while bytes == 0 && file.write_all(&[0; 4 << 10]).is_ok() {}
    }

    /// Removes the ballast file.
    ///
    /// # Panics
    /// If the disk was not filled.
    pub fn empty(&self) {
        std::fs::remove_file(self.ballast()).expect("the ballast file exists");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg(self.path()).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("failed to unmount {}", self.path().display());
        }
    }
}
