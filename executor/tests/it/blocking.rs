//! The blocking pool.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use executor::{
    Class, CoresConfig, IoChoice, blocking, blocking_read, mailbox, metrics, run_cores, sleep, spawn_local, timeout,
    yield_now,
};

use crate::support::{available, on_all, with_all};

on_all! {
    work_runs_on_another_thread,
    a_job_runs_even_if_its_caller_is_cancelled,
    more_jobs_than_the_queue_holds_all_complete,
    cancelled_callers_do_not_block_waiting_ones,
    reads_submitted_together_are_one_batch,
    more_reads_than_the_queue_holds_all_complete,
    a_read_batch_runs_even_if_its_first_task_is_cancelled,
    a_hung_read_does_not_block_later_ones,
}

with_all! {
    a_job_panic_propagates_to_the_caller,
    pool_threads_are_not_pinned_to_the_cpu_of_a_core,
    a_job_that_outlives_its_core_completes,
}

async fn work_runs_on_another_thread() {
    let core_thread = std::thread::current().id();
    let pool_thread = blocking(Class::Scan, || std::thread::current().id()).await;
    assert_ne!(core_thread, pool_thread);
    assert_eq!(metrics().blocking_total[Class::Scan.index()].get(), 1);
    assert_eq!(metrics().blocking_queued[Class::Scan.index()].get(), 0);
}

async fn a_job_runs_even_if_its_caller_is_cancelled() {
    let done = Arc::new(AtomicBool::new(false));
    let (release, gate) = std::sync::mpsc::channel();
    let flag = Arc::clone(&done);
    let work = blocking(Class::Background, move || {
        gate.recv().expect("sent below");
        flag.store(true, Ordering::SeqCst);
    });
    assert!(timeout(Duration::from_millis(1), work).await.is_err());
    release.send(()).expect("the work waits");
    while !done.load(Ordering::SeqCst) {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(metrics().blocking_queued[Class::Background.index()].get(), 0);
}

async fn more_jobs_than_the_queue_holds_all_complete() {
    let tasks: Vec<_> = (0..3000u64)
        .map(|number| executor::spawn_local(Class::Foreground, blocking(Class::Foreground, move || number)))
        .collect();
    let mut sum = 0;
    for task in tasks {
        sum += task.await;
    }
    assert_eq!(sum, (0..3000).sum());
}

/// Both pool threads are blocked and the queue is full. Every second caller, queued or waiting, is then cancelled.
async fn cancelled_callers_do_not_block_waiting_ones() {
    const QUEUE: usize = 1024;
    const WAITING: usize = 200;
    let (running, mut runs) = mailbox(2);
    let gates: Vec<_> = (0..2)
        .map(|_| {
            let (running, (release, gate)) = (running.clone(), std::sync::mpsc::channel::<()>());
            drop(spawn_local(
                Class::Foreground,
                blocking(Class::Foreground, move || {
                    running.try_send(()).expect("capacity for both");
                    gate.recv().expect("sent below");
                }),
            ));
            release
        })
        .collect();
    for _ in &gates {
        runs.recv().await.expect("the job holds the sender");
    }
    let done = Arc::new(AtomicUsize::new(0));
    let work = || {
        let done = Arc::clone(&done);
        spawn_local(
            Class::Foreground,
            blocking(Class::Foreground, move || {
                done.fetch_add(1, Ordering::SeqCst);
            }),
        )
    };
    let mut tasks: Vec<_> = (0..QUEUE).map(|_| work()).collect();
    while metrics().blocking_total[Class::Foreground.index()].get() < 2 + QUEUE as u64 {
        sleep(Duration::from_millis(1)).await;
    }
    let polls = metrics().polls_total[Class::Foreground.index()].get();
    tasks.extend((0..WAITING).map(|_| work()));
    while metrics().polls_total[Class::Foreground.index()].get() < polls + WAITING as u64 {
        sleep(Duration::from_millis(1)).await;
    }
    let (mut remaining, alive) = (Vec::new(), metrics().tasks.get());
    for (number, task) in tasks.into_iter().enumerate() {
        if number % 2 == 1 { task.cancel() } else { remaining.push(task) }
    }
    // A cancelled task leaves the wait queue when it is dropped, at its next poll.
    while metrics().tasks.get() > alive - (QUEUE + WAITING) as u64 / 2 {
        sleep(Duration::from_millis(1)).await;
    }
    for gate in gates {
        gate.send(()).expect("a job waits");
    }
    for task in remaining {
        task.await;
    }
    // Queued jobs run even if their caller was cancelled. A job that waited for capacity was dropped with its caller.
    let expected = QUEUE + WAITING / 2;
    while done.load(Ordering::SeqCst) < expected {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(done.load(Ordering::SeqCst), expected);
}

/// The job's result and wake-up arrive at a core that has already stopped.
fn a_job_that_outlives_its_core_completes(io: IoChoice) {
    if !available(io) {
        return;
    }
    for _ in 0..20 {
        let done = Arc::new(AtomicUsize::new(0));
        let (counter, (running, runs)) = (Arc::clone(&done), std::sync::mpsc::channel());
        let (release, gate) = std::sync::mpsc::channel::<()>();
        executor::run_one(io, move || async move {
            drop(spawn_local(
                Class::Foreground,
                blocking(Class::Raft, move || {
                    running.send(()).expect("received below");
                    gate.recv().expect_err("the core has stopped");
                    counter.fetch_add(1, Ordering::SeqCst);
                }),
            ));
            while runs.try_recv().is_err() {
                yield_now().await;
            }
            // Dropping `release` lets the job continue while the core shuts down.
            drop(release);
        });
        assert_eq!(done.load(Ordering::SeqCst), 1, "the pool finishes its jobs before it stops");
    }
}

fn a_job_panic_propagates_to_the_caller(io: IoChoice) {
    if !available(io) {
        return;
    }
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        executor::run_one(io, || blocking(Class::Foreground, || panic!("on purpose")));
    }));
    let panic = outcome.expect_err("the panic propagates");
    assert_eq!(panic.downcast_ref::<&str>(), Some(&"on purpose"));
}

fn cpus_of_this_thread() -> String {
    let status = std::fs::read_to_string("/proc/thread-self/status").expect("procfs");
    let line = status.lines().find(|line| line.starts_with("Cpus_allowed_list:")).expect("a line of CPUs");
    line.split_whitespace().nth(1).expect("a list").to_owned()
}

fn pool_threads_are_not_pinned_to_the_cpu_of_a_core(io: IoChoice) {
    if !available(io) {
        return;
    }
    let all = cpus_of_this_thread();
    if !all.contains(['-', ',']) {
        test_support::skip("there is only one CPU");
        return;
    }
    let config = CoresConfig { cores: 1, io, name: "pinned".to_owned(), ..CoresConfig::default() };
    run_cores(config, |_| {
        Box::pin(async {
            let core = cpus_of_this_thread();
            assert!(!core.contains(['-', ',']), "the core has one CPU, not {core}");
            let pool = blocking(Class::Background, cpus_of_this_thread).await;
            assert_ne!(pool, core, "pool threads are not confined to the core's CPU");
        })
    })
    .expect("the core starts");
}

async fn sum_of_reads(count: u64) -> u64 {
    let tasks: Vec<_> =
        (0..count).map(|number| spawn_local(Class::Foreground, blocking_read(move || number))).collect();
    let mut sum = 0;
    for task in tasks {
        sum += task.await;
    }
    sum
}

async fn reads_submitted_together_are_one_batch() {
    assert_eq!(sum_of_reads(20).await, 190);
    assert_eq!(metrics().read_batches_total.get(), 1);
    assert_eq!(metrics().blocking_total[Class::Foreground.index()].get(), 20);
}

async fn more_reads_than_the_queue_holds_all_complete() {
    assert_eq!(sum_of_reads(5000).await, 5000 * 4999 / 2);
}

async fn a_read_batch_runs_even_if_its_first_task_is_cancelled() {
    let mut first = Box::pin(blocking_read(|| ()));
    let mut second = Box::pin(blocking_read(|| 7));
    assert!(futures_util::poll!(&mut first).is_pending());
    let second_result = futures_util::poll!(&mut second);
    drop(first);
    assert!(second_result == std::task::Poll::Ready(7) || second.await == 7);
}

async fn a_hung_read_does_not_block_later_ones() {
    let (running, mut runs) = mailbox(1);
    let (release, gate) = std::sync::mpsc::channel::<()>();
    let hung = spawn_local(
        Class::Foreground,
        blocking_read(move || {
            running.try_send(()).expect("an empty mailbox");
            gate.recv().expect("sent below");
        }),
    );
    runs.recv().await.expect("the read has started");
    sleep(Duration::from_millis(2)).await;
    assert_eq!(sum_of_reads(20).await, 190);
    release.send(()).expect("the read waits");
    hung.await;
}
