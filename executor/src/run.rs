//! Starts the cores and waits for them to finish.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use base::{CoreId, Prng};

use crate::facade::launch::{self, Launch, yield_to_tasks};
use crate::facade::task::spawn_local;
use crate::facade::time;
use crate::pool::{Pool, PoolClient, PoolThreads};
use crate::runtime::context;
use crate::runtime::context::Core;
use crate::runtime::registry::Registry;
use crate::system::panic::{ABORT_ON_PANIC, abort_on_panic};
use crate::system::probe::{self, PreflightError, Selected};
use crate::system::{affinity, clock};
use crate::types::{Class, CoreMetrics, CoresConfig, IoChoice, LocalFuture};

/// A failure to start the cores. No core has run any task.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum StartError {
    /// The number of cores is 0 or exceeds the range of [`CoreId`].
    #[error("cannot start {0} cores")]
    Count(usize),
    /// A start-up check failed.
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    /// A thread failed to spawn.
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
    /// A core's backend failed to start.
    #[error("core {core} cannot start")]
    Core { core: CoreId, source: io::Error },
}

/// Starts the cores, runs `main` on each, and returns when every core's `main` has returned.
///
/// When a core's `main` returns, its remaining tasks are dropped. A panic on a core or in its blocking jobs is printed
/// and aborts the process, because a shard that stopped midway must not appear alive.
///
/// # Errors
/// Returns [`StartError`] if any core fails to start. In that case `main` has not run on any core.
pub fn run_cores(
    config: CoresConfig,
    main: impl Fn(CoreId) -> LocalFuture<()> + Send + Sync + 'static,
) -> Result<(), StartError> {
    if config.cores == 0 || config.cores > usize::from(u16::MAX) {
        return Err(StartError::Count(config.cores));
    }
    let io = probe::select(config.io)?;
    abort_on_panic();
    let main: SharedMain = Arc::new(main);
    let node = Node::start(&config, true)?;
    tracing::info!(
        cores = config.cores,
        pinned = !node.plan.cores.is_empty(),
        pool_threads = config.pool_threads.unwrap_or_else(|| default_pool_threads(config.cores)),
        io = %io.kind,
        reason = io.reason,
        "starting cores"
    );
    launch::log_limits(io.kind, config.cores);
    node.run(&config, io, &main)
}

/// Runs a future on one unpinned core with two pool threads, and returns its output. For tests and small tools.
///
/// # Panics
/// Panics if the core fails to start. Propagates a panic of the future, of any other task or of a blocking job.
pub fn run_one<T, F>(io: IoChoice, main: impl FnOnce() -> F + Send + 'static) -> T
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let (sender, result) = channel();
    let main = move || -> LocalFuture<()> {
        let work = main();
        Box::pin(async move { drop(sender.send(work.await)) })
    };
    run_single_core(io, Box::new(main));
    result.try_recv().expect("`main` has returned")
}

fn run_single_core(io: IoChoice, main: Box<dyn FnOnce() -> LocalFuture<()> + Send>) {
    let config = CoresConfig {
        io,
        pin: false,
        pool_threads: Some(2),
        name: "one".to_owned(),
        idle_spin: Duration::ZERO,
        ..CoresConfig::default()
    };
    let io = probe::select(config.io).unwrap_or_else(|error| panic!("{error}"));
    let node = Node::start(&config, false).unwrap_or_else(|error| panic!("{error:?}"));
    let main = Mutex::new(Some(main));
    let main: SharedMain = Arc::new(move |_| main.lock().ok().and_then(|mut main| main.take()).expect("one core")());
    node.run(&config, io, &main).unwrap_or_else(|error| panic!("{error:?}"));
}

fn wait_until_ready(reports: &Receiver<(CoreId, io::Result<()>)>, cores: usize) -> Result<(), StartError> {
    for _ in 0..cores {
        match reports.recv() {
            Ok((_, Ok(()))) => {}
            Ok((core, Err(source))) => return Err(StartError::Core { core, source }),
            Err(_) => return Err(StartError::Thread(io::Error::other("a core thread exited during start-up"))),
        }
    }
    Ok(())
}

fn default_pool_threads(cores: usize) -> usize {
    (2 * cores).max(8)
}

/// Resources shared by the cores of one process.
struct Node {
    plan: affinity::CpuPlan,
    pool: PoolThreads,
    seed: u64,
    /// Whether a panic aborts the process.
    fatal: bool,
}

impl Node {
    /// Plans the CPUs and starts the blocking pool. If `fatal`, a panic on a pool thread aborts the process.
    fn start(config: &CoresConfig, fatal: bool) -> Result<Node, StartError> {
        clock::prepare();
        let plan = affinity::CpuPlan::new(&affinity::CpuSet::allowed().by_preference(), config.cores, config.pin);
        let count = config.pool_threads.unwrap_or_else(|| default_pool_threads(config.cores));
        let pool = Pool::start(count, config.cores, &config.name, &plan.pool, fatal).map_err(StartError::Thread)?;
        let seed = if config.seed == 0 { entropy() } else { config.seed };
        Ok(Node { plan, pool, seed, fatal })
    }

    /// Runs the cores on `io`. Their rings may exceed a limit that the probe's did not, so this may still fall back.
    fn run(&self, config: &CoresConfig, mut io: Selected, main: &SharedMain) -> Result<(), StartError> {
        loop {
            let result = self.run_on(config, &io, main);
            let Err(StartError::Core { source, .. }) = &result else { return result };
            let Some(next) = probe::fall_back(config.io, &io, source) else { return result };
            tracing::warn!(io = %next.kind, reason = next.reason, "starting the cores on another I/O backend");
            io = next;
        }
    }

    fn run_on(&self, config: &CoresConfig, io: &Selected, main: &SharedMain) -> Result<(), StartError> {
        let mut threads = Vec::new();
        let (report, reports) = channel();
        let mut started = Ok(());
        let mut start_senders = Vec::new();
        for number in 0..config.cores {
            let (start_sender, start_signal) = channel();
            let core_thread = self.core_thread(config, io, number, report.clone(), start_signal);
            let main = Arc::clone(main);
            let (id, fatal) = (core_thread.id, self.fatal);
            let mut builder = std::thread::Builder::new();
            if fatal {
                builder = builder.name(format!("{}-{number}", config.name));
            }
            let thread = builder.spawn(move || {
                ABORT_ON_PANIC.set(fatal);
                core_thread.run(Box::new(move || main(id)));
            });
            match thread {
                Ok(thread) => threads.push(thread),
                Err(error) => {
                    started = Err(StartError::Thread(error));
                    break;
                }
            }
            start_senders.push(start_sender);
        }
        drop(report);
        started = started.and_then(|()| wait_until_ready(&reports, config.cores));
        for start_sender in start_senders {
            // A core that failed to start has dropped its receiver.
            let _ = start_sender.send(started.is_ok());
        }
        for thread in threads {
            if let Err(panic) = thread.join() {
                resume_unwind(panic);
            }
        }
        started
    }

    fn core_thread(
        &self,
        config: &CoresConfig,
        io: &Selected,
        number: usize,
        report: Sender<(CoreId, io::Result<()>)>,
        start_signal: Receiver<bool>,
    ) -> CoreThread {
        let id = CoreId(u16::try_from(number).expect("checked in run_cores"));
        CoreThread {
            id,
            io: io.clone(),
            cores: config.cores,
            name: config.name.clone(),
            cpu: self.plan.cores.get(number).copied(),
            pool_cpus: self.plan.pool.clone(),
            idle_spin: config.idle_spin,
            rng: Prng::new(base::hash::mix64(self.seed ^ base::hash::mix64(number as u64 + 1))),
            pool: self.pool.pool(),
            report,
            start_signal,
        }
    }
}

/// The arguments of one core's thread.
struct CoreThread {
    id: CoreId,
    io: Selected,
    cores: usize,
    name: String,
    cpu: Option<usize>,
    pool_cpus: affinity::CpuSet,
    idle_spin: Duration,
    rng: Prng,
    pool: Arc<Pool>,
    /// Reports whether the core's backend started.
    report: Sender<(CoreId, io::Result<()>)>,
    /// Receives whether all cores started. The core runs `main` only if they did.
    start_signal: Receiver<bool>,
}

impl CoreThread {
    /// Runs the core on this thread until `main` returns. Returns `None` if this core or another failed to start.
    fn run(self, main: Main) -> Option<()> {
        if let Some(cpu) = self.cpu
            && let Err(error) = affinity::pin(cpu)
        {
            tracing::warn!(core = self.id.0, cpu, %error, "cannot pin the core");
        }
        let metrics = Rc::new(CoreMetrics::default());
        let core = Rc::new(Core {
            kind: self.io.kind,
            io_reason: self.io.reason,
            core: self.id,
            cores: self.cores,
            name: self.name,
            pool: PoolClient::new(self.pool, usize::from(self.id.0), Rc::clone(&metrics)),
            metrics,
            rng: RefCell::new(self.rng),
            pool_cpus: self.pool_cpus,
            log_thread: OnceCell::new(),
            tasks: Registry::default(),
            panic: Cell::new(None),
            main_waker: Cell::new(None),
        });
        let _entered = context::enter(Rc::clone(&core));
        let (report, start_signal, id) = (self.report, self.start_signal, self.id);
        let ready = move |result: io::Result<()>| {
            let is_ok = result.is_ok();
            report.send((id, result)).is_ok() && is_ok && start_signal.recv().unwrap_or(false)
        };
        let launch = Launch { mode: self.io.mode, cpu: self.cpu, idle_spin: self.idle_spin };
        let outcome = launch::run(&core, launch, ready, run_and_shut_down(Rc::clone(&core), main));
        outcome.map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
    }
}

type SharedMain = Arc<dyn Fn(CoreId) -> LocalFuture<()> + Send + Sync>;
type Main = Box<dyn FnOnce() -> LocalFuture<()>>;
type Outcome = Result<(), Box<dyn Any + Send>>;

/// Runs `main`, then cancels the remaining tasks.
async fn run_and_shut_down(core: Rc<Core>, main: Main) -> Outcome {
    let result = run_main(&core, main).await;
    cancel_tasks(&core).await;
    core.panic.take().map_or(result, Err)
}

/// Runs `main` as an ordinary task, until it returns or any task panics.
async fn run_main(core: &Rc<Core>, main: Main) -> Outcome {
    let main = catch_unwind(AssertUnwindSafe(main))?;
    let mut main = spawn_local(Class::Foreground, main);
    poll_fn(|cx| {
        if let Some(panic) = core.panic.take() {
            return Poll::Ready(Err(panic));
        }
        core.main_waker.set(Some(cx.waker().clone()));
        Pin::new(&mut main).poll(cx).map(Ok)
    })
    .await
}

/// Drops all tasks while the runtime still runs. Destructors may spawn more tasks, so this repeats for up to `LIMIT`.
async fn cancel_tasks(core: &Rc<Core>) {
    const LIMIT: Duration = Duration::from_secs(1);
    let start = time::now();
    while core.tasks.cancel_all() > 0 {
        if time::now().since(start) > LIMIT {
            tracing::warn!(
                core = core.core.0,
                tasks = core.metrics.tasks.get(),
                "timed out cancelling the tasks of a stopping core"
            );
            return;
        }
        yield_to_tasks().await;
    }
}

fn entropy() -> u64 {
    let mut bytes = [0u8; 8];
    // SAFETY: `bytes` is valid for writes of the given length.
    let filled = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    if filled == 8 { u64::from_ne_bytes(bytes) } else { clock::monotonic_nanos() ^ u64::from(std::process::id()) }
}
