//! The shortest runs of the benchmarks. They check that figures are produced, not what they are.

use basalt_wire::process::{binary, command};
use serde_json::Value;

/// Runs `basalt perf` in a directory in which `build` is the binary. Returns its output and the file `run.json`.
fn perf(arguments: &str) -> (String, Value) {
    let dir = tempfile::tempdir().expect("a directory");
    std::os::unix::fs::symlink(binary(), dir.path().join("build")).expect("a link");
    let output = command().arg("perf").args(arguments.split(' ')).current_dir(&dir).output().expect("perf starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let json = std::fs::read(dir.path().join("run.json")).map(|json| serde_json::from_slice(&json).expect("JSON"));
    (String::from_utf8(output.stdout).expect("text"), json.unwrap_or_default())
}

#[test]
fn bench_measures_a_node_and_bare_rocksdb() {
    let (_, run) = perf("bench --quick --only raw,rocks --io epoll --seconds 0.05 --keys 2000 --json run.json");
    for section in ["cells", "rocks"] {
        assert!(run[section].as_array().is_some_and(|cases| cases.len() > 3), "{section} in {run}");
    }
}

#[test]
fn headline_compares_two_builds() {
    let (_, run) =
        perf("headline --only hot-get --scale 0.001 --rounds 1 --millis 100 --baseline ./build --json run.json");
    assert!((0..2).all(|build| run["cases"][0]["rows"][0]["builds"][build][0].as_f64() > Some(0.0)), "{run}");
}

#[test]
fn versus_compares_two_builds() {
    let (output, _) = perf("versus ./build ./build --paths batched-get --rounds 2 --keys 1000");
    assert!(output.matches("BatchedGet").count() == 2 && !output.contains("NaN"), "{output}");
}
