//! Child processes of a benchmark: Basalt builds and competitors.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use executor::Class;

use crate::client::tikv::address;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a child has to exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct Child {
    process: std::process::Child,
    /// The `ready` object of the JSON line that the process prints to stdout once it has started.
    pub(crate) ready: serde_json::Value,
}

/// A child process that has not printed its ready line yet.
pub(crate) struct Starting {
    child: Child,
    output: ChildStdout,
    /// The arguments, for error messages.
    arguments: String,
    /// The log file, for error messages.
    log: PathBuf,
}

impl Starting {
    /// Waits for the ready line, `{"ready":…}`.
    ///
    /// # Errors
    /// Fails if the child does not become ready. The error includes its last log line.
    pub(crate) async fn ready(self) -> Result<Child> {
        let Starting { mut child, output, arguments, log } = self;
        let line = executor::blocking(Class::Background, move || {
            let mut line = String::new();
            BufReader::new(output).read_line(&mut line).map(|_| line)
        });
        let line = executor::timeout(START_TIMEOUT, line).await;
        let line = line.unwrap_or_else(|_| Ok(String::new())).unwrap_or_default();
        let value = serde_json::from_str::<serde_json::Value>(&line).unwrap_or_default();
        if let Some(ready) = value.get("ready") {
            child.ready = ready.clone();
            return Ok(child);
        }
        child.stop().await;
        let log = fs::read_to_string(log).unwrap_or_default();
        let last = log.lines().next_back().unwrap_or("its log is empty");
        Err(anyhow!("`{arguments}` failed to start: {last}"))
    }
}

impl Child {
    /// Starts this program, or the given `build`, with stderr redirected to `log`. The child inherits the calling
    /// thread's CPU affinity and exits with that thread.
    pub(crate) fn launch(build: Option<&Path>, arguments: &[&str], log: &Path) -> Result<Starting> {
        let context = || format!("failed to start {}", arguments.join(" "));
        let program = build.map_or_else(std::env::current_exe, |build| Ok(build.into())).with_context(context)?;
        let mut process = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(log).with_context(context)?)
            .env("BASALT_LOG", "warn")
            .env("BASALT_PLANT_WHILE", trigger_file(log))
            .spawn()
            .with_context(context)?;
        let output = process.stdout.take().context("the child process has no stdout pipe")?;
        let child = Child { process, ready: serde_json::Value::Null };
        Ok(Starting { child, output, arguments: arguments.join(" "), log: log.to_owned() })
    }

    /// Runs this program with `arguments` to completion and returns its stdout.
    ///
    /// # Errors
    /// Fails if the program fails. The error contains its stdout and stderr.
    pub(crate) async fn output(arguments: Vec<OsString>) -> Result<String> {
        let run = || Command::new(std::env::current_exe()?).args(arguments).env("BASALT_LOG", "warn").output();
        let output = executor::blocking(Class::Background, run).await?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(anyhow!(text(&[output.stdout, output.stderr].concat())))
        }
    }

    /// Starts another program with its output redirected to `log`, and does not wait for it to be ready. The child
    /// inherits the calling thread's CPU affinity and is killed when that thread exits.
    pub(crate) fn launch_program(program: &str, arguments: &[&str], log: &Path) -> Result<Child> {
        let context = || format!("failed to start {program}");
        let log = File::create(log).with_context(context)?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone().with_context(context)?).stderr(log);
        // SAFETY: `prctl` is safe to call between `fork` and `exec`, and takes only integers.
        unsafe {
            command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            });
        }
        let process = command.spawn().with_context(context)?;
        Ok(Child { process, ready: serde_json::Value::Null })
    }

    /// Returns the address in the field `name` of the ready line.
    pub(crate) fn address(&self, name: &str) -> Result<SocketAddr> {
        address(self.ready[name].as_str().unwrap_or_default())
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    /// Suspends the process with SIGSTOP, or resumes it.
    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        // SAFETY: the call takes no pointers, and the PID cannot be reused before the child is reaped.
        unsafe { libc::kill(self.id().cast_signed(), if is_suspended { libc::SIGSTOP } else { libc::SIGCONT }) };
    }

    /// Waits for the process to exit by itself. Returns whether it succeeded within `timeout`.
    pub(crate) async fn finish(mut self, timeout: Duration) -> bool {
        self.wait_for_exit(timeout).await;
        matches!(self.process.try_wait(), Ok(Some(status)) if status.success())
    }

    /// Sends SIGTERM and waits for the process to exit. Kills it after a timeout.
    pub(crate) async fn stop(mut self) {
        executor::terminate(self.process.id());
        self.wait_for_exit(STOP_TIMEOUT).await;
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) async fn kill(mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        self.wait_for_exit(STOP_TIMEOUT).await;
    }

    async fn wait_for_exit(&mut self, timeout: Duration) {
        let mut waited = Duration::ZERO;
        while matches!(self.process.try_wait(), Ok(None)) && waited < timeout {
            executor::sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }
    }
}

/// Returns the trigger file of the child that logs to `log`. A fault that the child's `--inject-fault` flag names is active
/// while this file exists.
pub(crate) fn trigger_file(log: &Path) -> PathBuf {
    log.with_extension("fault")
}

/// Kills a child that was not stopped, for example after an error.
impl Drop for Child {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            // The process may already have exited.
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// A temporary directory for one run's data. Dropping it removes the directory recursively.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    /// Creates `parent/bench-<process id>`.
    ///
    /// # Errors
    /// Fails if the directory exists or cannot be created.
    pub(crate) fn create(parent: &Path) -> Result<TempDir> {
        let path = parent.join(format!("bench-{}", std::process::id()));
        let created = fs::create_dir_all(parent).and_then(|()| fs::create_dir(&path));
        created.with_context(|| format!("failed to create {}", path.display()))?;
        Ok(TempDir(path))
    }

    /// Returns a path inside the directory.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("failed to remove {}: {error}", self.0.display());
        }
    }
}
