//! Starting cores and waiting for their end.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::Poll;
use std::time::Duration;

use base::{CoreId, Prng};

use super::context::{self, Core};
use super::registry::Registry;
use crate::facade::launch::{self, Launch, give_way};
use crate::facade::task::spawn_local;
use crate::facade::time;
use crate::pool::{Pool, PoolClient, PoolThreads};
use crate::system::panic::{FATAL, abort_on_panic};
use crate::system::probe::{self, PreflightError, Selected};
use crate::system::ring_setup::RingMode;
use crate::system::{affinity, clock};
use crate::types::{Class, CoreMetrics, CoresConfig, IoChoice, IoKind, LocalFuture};

/// Why the cores did not start. None of them has run anything then.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A configuration without cores, or with more than have numbers.
    #[error("cannot start {0} cores")]
    Count(usize),
    /// This machine does not allow what was asked for.
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    /// A thread did not start.
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
    /// A core's runtime did not start.
    #[error("core {core} cannot start")]
    Core {
        /// Which one.
        core: CoreId,
        /// What the runtime says.
        #[source]
        source: io::Error,
    },
}

/// Starts the cores, runs `main` on each, and returns when every core's `main` has returned.
///
/// When a core's `main` returns, what tasks it has left are dropped. A panic on a core, or in work that it gave to a
/// helper, is printed and ends the process: a shard that stops half-way must not look alive.
///
/// # Errors
/// [`StartError`] if not all cores can start; `main` has not run on any of them then.
pub fn run_cores(
    config: CoresConfig,
    main: impl Fn(CoreId) -> LocalFuture<()> + Send + Sync + 'static,
) -> Result<(), StartError> {
    if config.cores == 0 || config.cores > usize::from(u16::MAX) {
        return Err(StartError::Count(config.cores));
    }
    let io = probe::select(config.io)?;
    abort_on_panic();
    let main = Arc::new(main);
    let node = Node::start(&config, true)?;
    tracing::info!(
        cores = config.cores,
        pinned = !node.plan.cores.is_empty(),
        helpers = config.helpers.unwrap_or_else(|| default_helpers(config.cores)),
        io = %io.kind,
        reason = io.reason,
        "cores start"
    );
    launch::log_limits(io.kind, config.cores);
    let mut threads = Vec::new();
    let (report, reports) = channel();
    let mut started = Ok(());
    let mut gates = Vec::new();
    for number in 0..config.cores {
        let (gate, go) = channel();
        let seat = node.seat(&config, &io, number, report.clone(), go);
        let main = Arc::clone(&main);
        let id = seat.id;
        let thread = std::thread::Builder::new().name(format!("{}-{number}", config.name)).spawn(move || {
            FATAL.set(true);
            seat.run(Box::new(move || main(id)));
        });
        match thread {
            Ok(thread) => threads.push(thread),
            Err(error) => {
                started = Err(StartError::Thread(error));
                break;
            }
        }
        gates.push(gate);
    }
    drop(report);
    started = started.and_then(|()| all_ready(&reports, config.cores));
    for gate in gates {
        // A core that failed to start does not listen any more.
        let _ = gate.send(started.is_ok());
    }
    for thread in threads {
        if let Err(panic) = thread.join() {
            resume_unwind(panic);
        }
    }
    started
}

/// Runs one future on one unpinned core with two helpers, on a thread of its own, and returns its result: for tests and
/// small tools.
///
/// # Panics
/// If the core cannot start, or with the panic of the future, of any task of the core, or of its blocking work.
pub fn run_one<T, F>(io: IoChoice, main: impl FnOnce() -> F + Send + 'static) -> T
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let (give, result) = channel();
    let main = move || -> LocalFuture<()> {
        let work = main();
        // Whoever waits for it is below.
        Box::pin(async move { drop(give.send(work.await)) })
    };
    run_alone(io, Box::new(main));
    result.try_recv().expect("`main` has ended")
}

fn run_alone(io: IoChoice, main: Box<dyn FnOnce() -> LocalFuture<()> + Send>) {
    let config = CoresConfig {
        io,
        pin: false,
        helpers: Some(2),
        name: "one".to_owned(),
        idle_spin: Duration::ZERO,
        ..CoresConfig::default()
    };
    let io = probe::select(config.io).unwrap_or_else(|error| panic!("{error}"));
    let node = Node::start(&config, false).unwrap_or_else(|error| panic!("{error:?}"));
    let (report, reports) = channel();
    let (gate, go) = channel();
    let seat = node.seat(&config, &io, 0, report, go);
    gate.send(true).expect("the core listens");
    let thread = std::thread::spawn(move || seat.run(main));
    all_ready(&reports, 1).unwrap_or_else(|error| panic!("{error:?}"));
    match thread.join() {
        Ok(Some(())) => {}
        Ok(None) => panic!("the core did not start"),
        Err(panic) => resume_unwind(panic),
    }
}

fn all_ready(reports: &Receiver<(CoreId, io::Result<()>)>, cores: usize) -> Result<(), StartError> {
    for _ in 0..cores {
        match reports.recv() {
            Ok((_, Ok(()))) => {}
            Ok((core, Err(source))) => return Err(StartError::Core { core, source }),
            Err(_) => {
                return Err(StartError::Thread(io::Error::other("a core ended before it started")));
            }
        }
    }
    Ok(())
}

fn default_helpers(cores: usize) -> usize {
    (2 * cores).max(8)
}

/// What the cores of one process share.
struct Node {
    plan: affinity::Plan,
    pool: PoolThreads,
    seed: u64,
}

impl Node {
    fn start(config: &CoresConfig, fatal: bool) -> Result<Node, StartError> {
        clock::prepare();
        let plan = affinity::Plan::new(&affinity::CpuSet::allowed(), config.cores, config.pin);
        let count = config.helpers.unwrap_or_else(|| default_helpers(config.cores));
        let pool = Pool::start(count, config.cores, &config.name, &plan.helpers, fatal).map_err(StartError::Thread)?;
        let seed = if config.seed == 0 { entropy() } else { config.seed };
        Ok(Node { plan, pool, seed })
    }

    fn seat(
        &self,
        config: &CoresConfig,
        io: &Selected,
        number: usize,
        report: Sender<(CoreId, io::Result<()>)>,
        go: Receiver<bool>,
    ) -> Seat {
        let id = CoreId(u16::try_from(number).expect("counted in run_cores"));
        Seat {
            id,
            kind: io.kind,
            mode: io.mode,
            cores: config.cores,
            name: config.name.clone(),
            cpu: self.plan.cores.get(number).copied(),
            helper_cpus: self.plan.helpers.clone(),
            idle_spin: config.idle_spin,
            rng: Prng::new(base::hash::mix64(self.seed ^ base::hash::mix64(number as u64 + 1))),
            pool: self.pool.pool(),
            report,
            go,
        }
    }
}

/// What one core's thread gets.
struct Seat {
    id: CoreId,
    kind: IoKind,
    mode: RingMode,
    cores: usize,
    name: String,
    cpu: Option<usize>,
    helper_cpus: affinity::CpuSet,
    idle_spin: Duration,
    rng: Prng,
    pool: Arc<Pool>,
    report: Sender<(CoreId, io::Result<()>)>,
    go: Receiver<bool>,
}

impl Seat {
    /// Runs the core on this thread until its `main` ends. `None` if it did not start, or was told not to.
    fn run(self, main: Main) -> Option<()> {
        if let Some(cpu) = self.cpu
            && let Err(error) = affinity::pin(cpu)
        {
            tracing::warn!(core = self.id.0, cpu, %error, "cannot pin the core");
        }
        let metrics = Rc::new(CoreMetrics::default());
        let core = Rc::new(Core {
            kind: self.kind,
            core: self.id,
            cores: self.cores,
            name: self.name,
            pool: PoolClient::new(self.pool, usize::from(self.id.0), Rc::clone(&metrics)),
            metrics,
            rng: RefCell::new(self.rng),
            helper_cpus: self.helper_cpus,
            log_thread: OnceCell::new(),
            tasks: Registry::default(),
            panic: Cell::new(None),
            main: Cell::new(None),
        });
        let _entered = context::enter(Rc::clone(&core));
        let (report, go, id) = (self.report, self.go, self.id);
        let ready = move |result: io::Result<()>| {
            let made = result.is_ok();
            report.send((id, result)).is_ok() && made && go.recv().unwrap_or(false)
        };
        let launch = Launch { mode: self.mode, cpu: self.cpu, idle_spin: self.idle_spin };
        let ended = launch::run(&core, launch, ready, live(Rc::clone(&core), main));
        ended.map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
    }
}

/// What a core is there for.
type Main = Box<dyn FnOnce() -> LocalFuture<()>>;
type Ended = Result<(), Box<dyn Any + Send>>;

/// The life of a core: `main`, and the end of the tasks that are left.
async fn live(core: Rc<Core>, main: Main) -> Ended {
    let result = run_main(&core, main).await;
    end_tasks(&core).await;
    core.panic.take().map_or(result, Err)
}

/// Runs `main` as a task like any other, until it ends or any task panics.
async fn run_main(core: &Rc<Core>, main: Main) -> Ended {
    let main = catch_unwind(AssertUnwindSafe(main))?;
    let mut main = spawn_local(Class::Foreground, main);
    poll_fn(|cx| {
        if let Some(panic) = core.panic.take() {
            return Poll::Ready(Err(panic));
        }
        core.main.set(Some(cx.waker().clone()));
        Pin::new(&mut main).poll(cx).map(Ok)
    })
    .await
}

/// Drops all tasks while the runtime still works. Tasks may start others while they are dropped, but not for ever.
async fn end_tasks(core: &Rc<Core>) {
    const LIMIT: Duration = Duration::from_secs(1);
    let began = time::now();
    while core.tasks.cancel_all() > 0 {
        if time::now().since(began) > LIMIT {
            tracing::warn!(core = core.core.0, tasks = core.metrics.tasks.get(), "tasks outlive their core");
            return;
        }
        give_way().await;
    }
}

fn entropy() -> u64 {
    let mut bytes = [0u8; 8];
    // SAFETY: `bytes` is a valid place of the given length.
    let filled = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    if filled == 8 { u64::from_ne_bytes(bytes) } else { clock::monotonic_nanos() ^ u64::from(std::process::id()) }
}
