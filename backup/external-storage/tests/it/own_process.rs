//! Runs a test alone in a new process, where it has no cloud credentials and may set variables.

use std::process::Command;

const MARKER: &str = "BASALT_TEST_OWN_PROCESS";

/// Must be called on the test's own thread, whose name is the test's.
pub(crate) fn run(test: impl FnOnce()) {
    if std::env::var_os(MARKER).is_some() {
        return test();
    }
    let name = std::thread::current().name().expect("the test's name").to_owned();
    let is_kept = |name: &str| !["AWS_", "AZURE_", "GOOGLE_"].iter().any(|prefix| name.starts_with(prefix));
    let variables = std::env::vars_os().filter(|(name, _)| is_kept(&name.to_string_lossy()));
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", &name, "--include-ignored", "--nocapture"]).env_clear().envs(variables).env(MARKER, "1");
    let output = command.output().expect("a process");
    let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && printed.contains(" 1 passed"), "{printed}{errors}");
}

pub(crate) fn set(name: &str, value: &str) {
    assert!(std::env::var_os(MARKER).is_some(), "other tests share this process");
    // SAFETY: The process runs one test, which waits for each call that reads the environment.
    unsafe { std::env::set_var(name, value) };
}
