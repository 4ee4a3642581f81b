//! Processes that a benchmark starts: this program with other arguments, or others to compare it with.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use executor::Class;

/// How long a child may take until it is ready.
const START_TIME: Duration = Duration::from_secs(60);
/// How long it may take to stop before it is killed.
const STOP_TIME: Duration = Duration::from_secs(25);
const POLL: Duration = Duration::from_millis(5);

/// A child that said that it is ready.
pub(crate) struct Child {
    process: std::process::Child,
    /// What stands behind `"ready":`.
    pub(crate) ready: serde_json::Value,
}

/// A child that has yet to say that it is ready.
pub(crate) struct Starting {
    child: Child,
    output: ChildStdout,
    /// Its arguments, and where it logs to.
    arguments: String,
    log: PathBuf,
}

impl Starting {
    /// Waits for its line `{"ready":…}`.
    ///
    /// # Errors
    /// If it does not get ready; with its last words.
    pub(crate) async fn ready(self) -> Result<Child, String> {
        let Starting { mut child, output, arguments, log } = self;
        let line = executor::blocking(Class::Background, move || {
            let mut line = String::new();
            BufReader::new(output).read_line(&mut line).map(|_| line)
        });
        let line = executor::timeout(START_TIME, line).await;
        let line = line.unwrap_or_else(|_| Ok(String::new())).unwrap_or_default();
        let value = serde_json::from_str::<serde_json::Value>(&line).unwrap_or_default();
        match value.get("ready") {
            Some(ready) => {
                child.ready = ready.clone();
                Ok(child)
            }
            None => {
                child.stop().await;
                let log = fs::read_to_string(log).unwrap_or_default();
                let last = log.lines().next_back().unwrap_or("it said nothing");
                Err(format!("{arguments} did not get ready: {last}"))
            }
        }
    }
}

impl Child {
    /// Starts this program with `arguments` and waits until it is ready, as [`Child::launch`] and [`Starting::ready`] do.
    ///
    /// # Errors
    /// As those.
    pub(crate) async fn start(arguments: &[&str], log: &Path) -> Result<Child, String> {
        Child::launch(None, arguments, log)?.ready().await
    }

    /// Starts this program, or another `build` of it. It may use the CPUs that the calling thread may, and ends when that thread ends.
    /// What it logs goes to the file `log`.
    ///
    /// # Errors
    /// What the kernel says.
    pub(crate) fn launch(build: Option<&Path>, arguments: &[&str], log: &Path) -> Result<Starting, String> {
        let text = |error: std::io::Error| format!("cannot start {}: {error}", arguments.join(" "));
        let program = build.map_or_else(std::env::current_exe, |build| Ok(build.into())).map_err(text)?;
        let mut process = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(log).map_err(text)?)
            .env("BASALT_LOG", "warn")
            .env("BASALT_PLANT_WHILE", switch(log))
            .spawn()
            .map_err(text)?;
        let output = process.stdout.take().ok_or("a child without standard output")?;
        let child = Child { process, ready: serde_json::Value::Null };
        Ok(Starting { child, output, arguments: arguments.join(" "), log: log.to_owned() })
    }

    /// Runs this program with `arguments` to its end. Returns what it printed.
    ///
    /// # Errors
    /// All that it said, if it fails.
    pub(crate) async fn output(arguments: Vec<OsString>) -> Result<String, String> {
        let run = || Command::new(std::env::current_exe()?).args(arguments).env("BASALT_LOG", "warn").output();
        let output = executor::blocking(Class::Background, run).await.map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&[output.stdout, output.stderr].concat()))
        }
    }

    /// Starts another program, which may not be ready yet. It may use the CPUs that the calling thread may, and is killed when
    /// that thread ends. All that it says goes to the file `log`.
    ///
    /// # Errors
    /// If there is no such program.
    pub(crate) fn other(program: &str, arguments: &[&str], log: &Path) -> Result<Child, String> {
        let text = |error: std::io::Error| format!("cannot start {program}: {error}");
        let log = File::create(log).map_err(text)?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone().map_err(text)?).stderr(log);
        // SAFETY: `prctl` may be called between `fork` and `exec`, and takes plain numbers.
        unsafe {
            command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            });
        }
        let process = command.spawn().map_err(text)?;
        Ok(Child { process, ready: serde_json::Value::Null })
    }

    /// Its process.
    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    /// Lets it stand still (SIGSTOP) for a while.
    pub(crate) async fn pause(&self, time: Duration) {
        // SAFETY: no memory is involved, and nobody else has the number of a child that was not waited for.
        let signal = |signal| unsafe { libc::kill(self.id().cast_signed(), signal) };
        signal(libc::SIGSTOP);
        executor::sleep(time).await;
        signal(libc::SIGCONT);
    }

    /// Asks it to stop and waits until it has; kills it if that takes too long.
    pub(crate) async fn stop(mut self) {
        executor::terminate(self.process.id());
        self.ended().await;
    }

    /// Ends it at once (SIGKILL) and waits until it has.
    pub(crate) async fn kill(mut self) {
        // It may have ended in this moment.
        let _ = self.process.kill();
        self.ended().await;
    }

    async fn ended(&mut self) {
        let mut waited = Duration::ZERO;
        while matches!(self.process.try_wait(), Ok(None)) && waited < STOP_TIME {
            executor::sleep(POLL).await;
            waited += POLL;
        }
    }
}

/// The file that switches a fault on, if one is planted in the child that logs to `log`.
pub(crate) fn switch(log: &Path) -> PathBuf {
    log.with_extension("fault")
}

/// A child that was not stopped, because something failed, ends now.
impl Drop for Child {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            // It may have ended in this moment.
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// A new folder for one run's data, removed with all that is in it.
pub(crate) struct Folder(PathBuf);

impl Folder {
    /// Makes `parent/bench-<process id>`.
    ///
    /// # Errors
    /// If it cannot be made, or is there.
    pub(crate) fn create(parent: &Path) -> Result<Folder, String> {
        let path = parent.join(format!("bench-{}", std::process::id()));
        let made = fs::create_dir_all(parent).and_then(|()| fs::create_dir(&path));
        made.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Folder(path))
    }

    /// A place inside of it.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}
