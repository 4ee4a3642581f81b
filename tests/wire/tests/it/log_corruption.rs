//! A Raft log block is corrupted while the node is down. The corruption is reported, and the region is unavailable
//! until an administrator accepts the data loss. All writes before the lost block then remain.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use basalt_wire::process::{DevCluster, DevOptions, binary};

const KEYS: usize = 60;

/// Larger than the payload of a block without entries.
const VALUE_BYTES: usize = 200;

fn value(at: usize) -> String {
    format!("v{at}-{}", "x".repeat(VALUE_BYTES))
}

/// Magic number of a log block (docs/reference/formats.md).
const MAGIC: &[u8] = b"BRLG";

fn ctl(arguments: &[&str], more: &[&Path]) -> (bool, String) {
    let run = Command::new(binary()).arg("ctl").args(arguments).args(more).env("BASALT_LOG", "error").output();
    let Output { status, stdout, stderr } = run.expect("the process runs");
    (status.success(), format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr)))
}

/// Returns the file and offset of each log block that holds an entry, in log order. Other blocks hold no user data.
fn blocks(dir: &Path) -> Vec<(PathBuf, usize)> {
    let mut found = Vec::new();
    for file in std::fs::read_dir(dir).expect("the log directory") {
        let path = file.expect("a file").path();
        let bytes = std::fs::read(&path).expect("a segment");
        // Blocks are aligned to 4096 bytes. The header has the payload's length at offset 12 and the sequence at 48.
        let length = |unit: &[u8]| u32::from_le_bytes(unit[12..16].try_into().expect("four bytes"));
        let holds_an_entry = |unit: &[u8]| unit.starts_with(MAGIC) && length(unit) as usize > VALUE_BYTES;
        let starts = bytes.chunks(4096).enumerate().filter(|(_, unit)| holds_an_entry(unit));
        found.extend(starts.map(|(at, unit)| {
            let sequence = u64::from_le_bytes(unit[48..56].try_into().expect("eight bytes"));
            (sequence, path.clone(), at * 4096)
        }));
    }
    found.sort();
    found.into_iter().map(|(_, path, at)| (path, at)).collect()
}

fn corrupt(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).expect("a segment");
    bytes[at + 64..at + 80].iter_mut().for_each(|byte| *byte ^= 0x5A);
    std::fs::write(path, bytes).expect("written");
}

#[test]
fn corrupt_region_is_unavailable_until_data_loss_is_accepted() {
    let dir = tempfile::tempdir().expect("a directory");
    let data = dir.path().join("data");
    let start = DevOptions { data_dir: data.clone(), cores: 1, io: "auto".into(), ..Default::default() };
    let node = data.join("node-1");
    let cluster = DevCluster::start(&start);
    for at in 0..KEYS {
        let (succeeded, output) = ctl(&["--pd", &cluster.pd, "put", &format!("k{at:03}"), &value(at)], &[]);
        assert!(succeeded, "{output}");
    }
    let (succeeded, output) = ctl(&["check-log", "--data-dir"], &[&node]);
    assert!(!succeeded && output.contains("lock"), "a running node must lock its directory: {output}");
    cluster.kill_node();

    let (succeeded, output) = ctl(&["check-log", "--data-dir"], &[&node]);
    assert!(succeeded && output.starts_with("shard 0: whole"), "{output}");
    let all = blocks(&node.join("shard-000/log"));
    let (path, at) = &all[all.len() - 20];
    corrupt(path, *at);
    let (succeeded, output) = ctl(&["check-log", "--data-dir"], &[&node]);
    assert!(!succeeded && output.starts_with("shard 0: damaged") && output.contains("closed"), "{output}");

    let cluster = DevCluster::start(&start);
    let (succeeded, output) = ctl(&["--pd", &cluster.pd, "get", "k000"], &[]);
    assert!(!succeeded && output.contains("no leader"), "{output}");
    cluster.stop();

    let (succeeded, output) = ctl(&["--pd", "127.0.0.1:1", "check-log", "--accept-data-loss", "--data-dir"], &[&node]);
    assert!(!succeeded && output.contains("--no-other-replicas"), "without PD, the flag is required: {output}");
    let (succeeded, output) = ctl(&["check-log", "--accept-data-loss", "--no-other-replicas", "--data-dir"], &[&node]);
    assert!(succeeded && output.contains("serves from the next start on"), "{output}");
    let (succeeded, output) = ctl(&["check-log", "--data-dir"], &[&node]);
    assert!(succeeded && output.starts_with("shard 0: whole"), "{output}");
    for round in 0..2 {
        let cluster = DevCluster::start(&start);
        let get = |at: usize| ctl(&["--pd", &cluster.pd, "get", &format!("k{at:03}")], &[]);
        let surviving = (0..KEYS).take_while(|at| get(*at) == (true, value(*at) + "\n")).count();
        assert!((KEYS - 30..KEYS).contains(&surviving), "{surviving} keys survived");
        for at in surviving..KEYS {
            let (succeeded, output) = get(at);
            assert!(!succeeded && output.contains("not found"), "k{at:03} was written after the lost block: {output}");
        }
        let (succeeded, output) = ctl(&["--pd", &cluster.pd, "put", "z", &format!("{round}")], &[]);
        assert!(succeeded, "{output}");
        assert_eq!(ctl(&["--pd", &cluster.pd, "get", "z"], &[]), (true, format!("{round}\n")));
        cluster.kill_node();
    }
}
