//! A node that may not use io_uring, as in a container with Docker's default seccomp filter.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use crate::common::{Node, block_on};
use basalt_wire::process::{DevCluster, DevOptions, binary};

/// io_uring_setup, io_uring_enter, io_uring_register: the same numbers on every architecture.
const CALLS: [u32; 3] = [425, 426, 427];

const fn instruction(code: u32, k: u32, jt: u8) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt, jf: 0, k }
}

/// Fails the io_uring calls with EPERM and allows all others.
static FILTER: [libc::sock_filter; 6] = [
    // Load the system call number.
    instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
    instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, CALLS[0], 3),
    instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, CALLS[1], 2),
    instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, CALLS[2], 1),
    instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW, 0),
    instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32, 0),
];

fn forbid() -> io::Result<()> {
    let program = libc::sock_fprog { len: FILTER.len() as u16, filter: FILTER.as_ptr().cast_mut() };
    // SAFETY: the first call takes only integers. The second reads `program`, which outlives the call.
    let failed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
            || libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) != 0
    };
    if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Forbids io_uring for the command's process and its children.
fn without_uring(mut command: Command) -> Command {
    // SAFETY: the hook makes only two system calls between fork and exec.
    unsafe { command.pre_exec(forbid) };
    command
}

#[test]
fn auto_falls_back_to_epoll_and_reports_why() {
    let dir = tempfile::tempdir().expect("a directory");
    let start = DevOptions { data_dir: dir.path().join("data"), cores: 2, io: "auto".into(), ..Default::default() };
    let cluster = DevCluster::launch(without_uring(start.command()));
    assert!(cluster.io.starts_with("Epoll: io_uring cannot be used"), "{}", cluster.io);
    assert!(cluster.io.contains("seccomp") && cluster.io.contains("io_uring_setup"), "{}", cluster.io);
    assert!(cluster.page("/status").contains("io_uring cannot be used"), "the status page must show the reason");
    block_on(async {
        let node = Node::connect(cluster, dir).await;
        node.put(b"k", b"v").await;
        assert_eq!(node.get(b"k").await.as_deref(), Some(&b"v"[..]));
        let Node { cluster, .. } = node;
        cluster.stop();
    });
}

#[test]
fn forced_uring_fails_with_instructions() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |arguments: &[&str]| {
        let mut command = Command::new(binary());
        command.args(arguments).arg("--data-dir").arg(dir.path().join(arguments[0]));
        command.args(["--allow-buffered", "--io", "uring"]).stdin(Stdio::null());
        without_uring(command).output().expect("the process runs")
    };
    // A node checks its I/O backend before it contacts PD.
    for arguments in [&["serve", "--pd", "127.0.0.1:1"][..], &["pd", "--addr", "127.0.0.1:0"]] {
        let output = run(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(output.stdout.is_empty(), "unexpected ready line");
        let last = stderr.lines().last().expect("a message");
        for part in
            ["basalt: io_uring cannot be used", "seccomp", "io_uring_setup", "docker", "--io epoll", "--io auto"]
        {
            assert!(last.contains(part), "{part} is missing: {last}");
        }
    }
    let output = run(&["dev", "--pd-port", "0", "--cores", "1"]);
    assert!(!output.status.success(), "dev must fail when its node does");
    assert!(String::from_utf8_lossy(&output.stderr).contains("Allow io_uring_setup"));
}
