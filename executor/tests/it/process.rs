//! Process-wide behaviour. Each test re-executes this binary as a child, which runs the scenario named in `SCENARIO`.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use executor::{
    Class, CoresConfig, IoChoice, IoKind, LocalFuture, blocking, mailbox, now, preflight, run_cores, shutdown_signal,
    sleep, spawn_local, yield_now,
};

use crate::support::{BACKENDS, available};

const SCENARIO: &str = "EXECUTOR_TEST_SCENARIO";

/// How long the cores stay idle while their CPU time is measured.
const IDLE_TIME: Duration = Duration::from_secs(2);

fn child(scenario: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("the test binary's path"));
    command.args(["--exact", "process::child_main", "--nocapture"]).env(SCENARIO, scenario);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(scenario: &str) -> (ExitStatus, String) {
    let output = child(scenario).output().expect("the child runs");
    let text = [output.stdout, output.stderr].concat();
    (output.status, String::from_utf8_lossy(&text).into_owned())
}

/// The entry point of the child processes. Does nothing in the parent.
#[test]
fn child_main() {
    let Ok(scenario) = std::env::var(SCENARIO) else {
        return;
    };
    if let Some((scenario, io)) = scenario.split_once(" on ") {
        let main = match scenario {
            "core panics" => panics,
            "task panics" => task_panics,
            "job panics" => job_panics,
            "waits for a signal" => waits_for_signal,
            "exits after a long turn" => exits_after_a_long_turn,
            "idles" => idles,
            _ => panic!("unknown scenario {scenario}"),
        };
        return cores(io.parse().expect("a backend"), main);
    }
    match scenario.as_str() {
        "ignores signals" => cores(IoChoice::Epoll, ignores_signals),
        "has no io_uring" => {
            forbid(libc::SYS_io_uring_setup, None, libc::EPERM);
            print_preflight();
        }
        "has no provided buffers" => {
            const REGISTER_PBUF_RING: u32 = 22;
            forbid(libc::SYS_io_uring_register, Some((1, REGISTER_PBUF_RING)), libc::EINVAL);
            let io = preflight(IoChoice::Auto, None).expect("auto selects a backend");
            println!("auto: {} because {}", io.kind, io.reason);
            cores(IoChoice::Auto, || Box::pin(crate::net::echo_round_trips_succeed()));
        }
        "has little locked memory" => {
            limit_memlock();
            println!("glommio: {}", preflight(IoChoice::Glommio, None).expect_err("too little memory"));
            cores(IoChoice::Auto, describes_io);
        }
        "has memory only for small rings" => {
            const SUBMISSIONS_OF_A_CORE: u32 = 256;
            forbid(libc::SYS_io_uring_setup, Some((0, SUBMISSIONS_OF_A_CORE)), libc::ENOMEM);
            cores(IoChoice::Auto, describes_io);
            executor::run_one(IoChoice::Auto, describes_io);
            let config = CoresConfig { cores: 2, io: IoChoice::Uring, ..CoresConfig::default() };
            run_cores(config, |_| describes_io()).expect_err("a requested ring has no substitute");
        }
        _ => panic!("unknown scenario {scenario}"),
    }
}

fn cores(io: IoChoice, main: fn() -> LocalFuture<()>) {
    let config = CoresConfig { cores: 2, io, ..CoresConfig::default() };
    run_cores(config, move |_| main()).expect("the cores start");
    println!("total CPU {}", cpu_time().as_micros());
}

fn describes_io() -> LocalFuture<()> {
    Box::pin(async { println!("serves on {}", executor::describe_io()) })
}

fn panics() -> LocalFuture<()> {
    Box::pin(async {
        if executor::core().0 == 1 {
            panic!("on purpose");
        }
        std::future::pending().await
    })
}

fn task_panics() -> LocalFuture<()> {
    Box::pin(async {
        drop(spawn_local(Class::Scan, async { panic!("on purpose") }));
        std::future::pending().await
    })
}

fn job_panics() -> LocalFuture<()> {
    Box::pin(executor::blocking(Class::Foreground, || panic!("on purpose")))
}

/// Three waiters on each core; each core's `main` returns when all are woken.
fn waits_for_signal() -> LocalFuture<()> {
    Box::pin(async {
        let waiters = [(); 3].map(|()| spawn_local(Class::Foreground, shutdown_signal()));
        drop(shutdown_signal());
        println!("ready");
        for waiter in waiters {
            waiter.await;
        }
        shutdown_signal().await;
    })
}

/// Returns when the core has spent its time budget for running tasks, while hundreds of tasks wait for the next
/// iteration of the event loop.
fn exits_after_a_long_turn() -> LocalFuture<()> {
    Box::pin(async {
        for _ in 0..500 {
            drop(spawn_local(Class::Background, async {
                loop {
                    yield_now().await;
                }
            }));
        }
        for _ in 0..5 {
            yield_now().await;
        }
        let start = now();
        while now().since(start) < Duration::from_millis(2) {
            std::hint::spin_loop();
        }
    })
}

/// Sleeps with a started pool and a waiting mailbox receiver, as an idle node does.
fn idles() -> LocalFuture<()> {
    Box::pin(async {
        let (_sender, mut receiver) = mailbox::<()>(16);
        drop(spawn_local(Class::Raft, async move { receiver.recv().await }));
        blocking(Class::Background, || ()).await;
        let before = cpu_time();
        sleep(IDLE_TIME).await;
        if executor::core().0 == 0 {
            println!("idle CPU {}", (cpu_time() - before).as_micros());
        }
    })
}

fn ignores_signals() -> LocalFuture<()> {
    Box::pin(async {
        let signal = shutdown_signal();
        println!("ready");
        signal.await;
        println!("ready");
        std::future::pending().await
    })
}

fn print_preflight() {
    match preflight(IoChoice::Uring, None) {
        Ok(io) => println!("uring: {io:?}"),
        Err(error) => println!("uring: {error}"),
    }
    let io = preflight(IoChoice::Auto, None).expect("auto selects a backend");
    println!("auto: {} because {}", io.kind, io.reason);
    assert_eq!(io.kind, IoKind::Epoll);
    let config = CoresConfig { cores: 1, ..CoresConfig::default() };
    run_cores(config, |_| {
        Box::pin(async {
            assert_eq!(executor::io_kind(), IoKind::Epoll);
            println!("serves");
        })
    })
    .expect("epoll starts");
}

fn limit_memlock() {
    let limit = libc::rlimit { rlim_cur: 64 << 10, rlim_max: 64 << 10 };
    // SAFETY: `limit` is initialized.
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const limit) }, 0);
}

/// Makes a system call fail with `errno` in this process, as a container's filter or an older kernel does. With
/// the position and value of an `argument`, only the calls with that value fail.
fn forbid(call: libc::c_long, argument: Option<(u32, u32)>, errno: i32) {
    // Offsets in `struct seccomp_data`.
    const NUMBER: u32 = 0;
    const ARGUMENTS: u32 = 16;
    let (position, value) = argument.unwrap_or_default();
    let instruction = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0);
    let skip_unless = |value, skipped| instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, value, skipped);
    let mut filter = [
        load(NUMBER),
        skip_unless(call as u32, 3),
        load(ARGUMENTS + 8 * position),
        skip_unless(value, u8::from(argument.is_some())),
        instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ERRNO | errno as u32, 0),
        instruction(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: no pointer is involved.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }, 0);
    // SAFETY: `program` describes `filter`, which lives through the call. Threads started later inherit the filter.
    let result = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0);
}

fn assert_aborts(scenario: &str) {
    let (status, text) = run(scenario);
    assert_eq!(status.signal(), Some(libc::SIGABRT), "{text}");
    assert!(text.contains("on purpose"), "{text}");
}

#[test]
fn a_panic_on_any_core_aborts_the_process() {
    for io in BACKENDS {
        if available(io) {
            for source in ["core", "task", "job"] {
                assert_aborts(&format!("{source} panics on {io}"));
            }
        }
    }
}

/// Returns the CPU time of all threads of this process.
fn cpu_time() -> Duration {
    // SAFETY: all-zero is valid for a struct of integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is valid for writes.
    assert_eq!(unsafe { libc::getrusage(libc::RUSAGE_SELF, &raw mut usage) }, 0);
    let time =
        |time: libc::timeval| Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64);
    time(usage.ru_utime) + time(usage.ru_stime)
}

/// Parses the number after `label` in the child's output.
fn micros(text: &str, label: &str) -> u64 {
    let line = text.lines().find_map(|line| line.split_once(label)).expect("a line");
    line.1.trim().parse().expect("a number")
}

/// Measures CPU time rather than wall time, so that the load on the machine does not matter.
#[test]
fn a_core_stops_promptly_even_if_its_budget_is_spent() {
    for io in BACKENDS {
        if available(io) {
            let (status, text) = run(&format!("exits after a long turn on {io}"));
            assert!(status.success(), "{text}");
            let used = micros(&text, "total CPU");
            assert!(used < 500_000, "two cores took {used} us of CPU time to start and stop on {io}");
        }
    }
}

/// An idle core wakes at most ten times a second. The bound, 5% of one CPU for two cores, allows for slow wake-ups.
#[test]
fn an_idle_core_uses_almost_no_cpu() {
    for io in BACKENDS {
        if available(io) {
            let (status, text) = run(&format!("idles on {io}"));
            assert!(status.success(), "{text}");
            let used = micros(&text, "idle CPU");
            assert!(used < IDLE_TIME.as_micros() as u64 / 20, "two idle cores took {used} us of {IDLE_TIME:?} on {io}");
        }
    }
}

fn send(signal: libc::c_int, child: &std::process::Child) {
    // SAFETY: the call takes no pointer. The child has not been reaped, so the PID is still its own.
    assert_eq!(unsafe { libc::kill(child.id() as libc::pid_t, signal) }, 0);
}

/// Reads the child's output until "ready" has appeared `count` times.
fn ready(output: &mut impl BufRead, count: usize) {
    let mut seen = 0;
    let mut line = String::new();
    while seen < count {
        line.clear();
        assert_ne!(output.read_line(&mut line).expect("read"), 0, "the child exited early");
        seen += usize::from(line.contains("ready"));
    }
}

#[test]
fn a_signal_wakes_every_waiter() {
    for io in BACKENDS {
        for signal in [libc::SIGTERM, libc::SIGINT] {
            if available(io) {
                let mut child = child(&format!("waits for a signal on {io}")).spawn().expect("the child runs");
                let mut output = BufReader::new(child.stdout.take().expect("piped"));
                ready(&mut output, 2);
                send(signal, &child);
                assert!(child.wait().expect("wait").success());
            }
        }
    }
}

#[test]
fn a_second_sigint_exits_immediately() {
    let mut child = child("ignores signals").stderr(Stdio::null()).spawn().expect("the child runs");
    let mut output = BufReader::new(child.stdout.take().expect("piped"));
    ready(&mut output, 2);
    send(libc::SIGINT, &child);
    ready(&mut output, 2);
    send(libc::SIGINT, &child);
    assert_eq!(child.wait().expect("wait").code(), Some(130));
}

#[test]
fn without_io_uring_auto_serves_on_epoll_and_says_why() {
    let (status, text) = run("has no io_uring");
    assert!(status.success(), "{text}");
    assert!(text.contains("uring: io_uring cannot be used: the kernel forbids it (EPERM)"), "{text}");
    assert!(text.contains("seccomp") && text.contains("--io epoll"), "{text}");
    assert!(text.contains("auto: epoll because io_uring cannot be used") && text.contains("serves"), "{text}");
}

#[test]
fn little_locked_memory_rules_out_only_glommio_without_a_try() {
    let (status, text) = run("has little locked memory");
    assert!(status.success(), "{text}");
    assert!(text.contains("the locked memory limit is 64 KiB, and 512 KiB are needed"), "{text}");
    assert!(text.contains("ulimit -l") && text.contains("serves"), "{text}");
    if available(IoChoice::Uring) {
        assert!(text.contains("serves on Uring") || text.contains("(ENOMEM)"), "{text}");
    }
}

#[test]
fn auto_serves_on_epoll_if_the_probe_passes_and_a_core_gets_no_ring() {
    if available(IoChoice::Uring) {
        let (status, text) = run("has memory only for small rings");
        assert!(status.success(), "{text}");
        let fallback = "serves on Epoll: io_uring cannot be used: the kernel has no memory for a ring";
        assert_eq!((text.matches(fallback).count(), text.matches("serves on").count()), (3, 3), "{text}");
    }
}

#[test]
fn without_provided_buffers_auto_serves_on_a_basic_ring_and_says_why() {
    if available(IoChoice::Uring) {
        let (status, text) = run("has no provided buffers");
        assert!(status.success(), "{text}");
        assert!(text.contains("auto: uring because io_uring works with basic operations only, since"), "{text}");
    }
}
