//! Runs the real commands of the `mirror` crate, and kills them at random awaits.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ::client::{Client, Timeouts};
use backup::{Progress, Unit};
use base::Prng;
use mirror::{Options, Side};
use pd_client::PdClient;
use proto::kvrpcpb::ApiVersion;

use super::site::endpoints;

const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(5), retry: Duration::from_secs(8) };
pub(super) const PAUSE: Duration = Duration::from_millis(200);

/// What the commands of a run share.
pub(super) struct Commands {
    pub(super) api: ApiVersion,
    pub(super) options: Options,
    /// The last error or note, for the message of a run that hangs.
    pub(super) last_words: RefCell<String>,
}

impl Progress for Commands {
    fn start(&self, _: &'static str, _: u64, _: Unit) {}
    fn advance(&self, _: u64) {}
    fn note(&self, message: &str) {
        tracing::info!(time = ?executor::now(), "mirror: {message}");
        self.last_words.replace(message.into());
    }
}

pub(super) fn below(bound: u64) -> u64 {
    executor::with_rng(|prng| prng.below(bound))
}

/// Drops `command` at its `polls`-th wake-up, or once `is_over`.
async fn run_for<T>(mut polls: u64, is_over: impl Fn() -> bool, command: impl Future<Output = T>) -> Option<T> {
    let mut command = pin!(command);
    poll_fn(|cx| {
        polls = polls.saturating_sub(1);
        if polls == 0 || is_over() { Poll::Ready(None) } else { command.as_mut().poll(cx).map(Some) }
    })
    .await
}

impl Commands {
    /// Draws sizes with which a copy takes many pages, files and steps.
    pub(super) fn new(api: ApiVersion, prng: &mut Prng) -> Commands {
        let mut pick = |choices: [usize; 3]| choices[prng.below(3) as usize];
        let options = Options {
            bytes_per_second: pick([0, 0, 100_000]) as u64,
            concurrency: pick([1, 2, 8]),
            page_bytes: pick([500, 4000, 1 << 20]),
            file_bytes: pick([1000, 10_000, 16 << 20]),
            feed_bytes: pick([30_000, 1 << 20, 32 << 20]),
            copy_step: Duration::from_millis(pick([50, 500, 10_000]) as u64),
            deletes_max: pick([1, 3, 4096]),
            removal_bytes: pick([200, 1500, 256 << 10]),
            doubt: Duration::from_secs(20),
            stall_before_split: Duration::from_secs(1),
            pd_interval: Duration::from_secs(1),
        };
        Commands { api, options, last_words: RefCell::default() }
    }

    pub(super) async fn connect(&self, site: usize) -> Side {
        let endpoints: Vec<String> = endpoints(site).split(',').map(str::to_owned).collect();
        loop {
            if let Ok(pd) = PdClient::connect(&endpoints, Default::default()).await
                && let Ok(side) =
                    Box::pin(Side::of(Client::new(pd, Default::default(), self.api, TIMEOUTS), &endpoints)).await
                && Client::data_stores(&side).await.is_ok_and(|stores| !stores.is_empty())
            {
                return side;
            }
            executor::sleep(PAUSE).await;
        }
    }

    /// Runs a command in a new process, which may be killed. Returns `None` then, and after an error.
    pub(super) async fn attempt<T>(
        &self,
        (name, sites): (&str, [usize; 2]),
        may_crash: bool,
        command: impl AsyncFn([&Side; 2]) -> mirror::Result<T>,
    ) -> Option<T> {
        let (first, second) = (Box::pin(self.connect(sites[0])).await, Box::pin(self.connect(sites[1])).await);
        let polls = if may_crash { 2 + below(4 << below(7)) } else { u64::MAX };
        let outcome = run_for(polls, || false, Box::pin(command([&first, &second]))).await;
        match &outcome {
            None => base::rare::reached("mirror command killed"),
            Some(Ok(_)) => {}
            Some(Err(error)) => self.note(&format!("{name} {sites:?} fails: {error}")),
        }
        tracing::debug!(time = ?executor::now(), name, ?sites, is_killed = outcome.is_none(), "a command ends");
        outcome?.ok()
    }

    /// Repeats a command until it succeeds.
    pub(super) async fn repeat<T>(
        &self,
        step: (&str, [usize; 2]),
        command: impl AsyncFn([&Side; 2]) -> mirror::Result<T>,
    ) -> T {
        loop {
            if let Some(value) = Box::pin(self.attempt(step, below(3) > 0, &command)).await {
                return value;
            }
            executor::sleep(PAUSE * below(4) as u32).await;
        }
    }

    /// Keeps a process of `basalt mirror run` alive until `is_over`. It is killed now and then while `may_crash`.
    pub(super) async fn keep_running(&self, sites: [usize; 2], may_crash: &Cell<bool>, is_over: &Cell<bool>) {
        while !is_over.get() {
            let polls = if may_crash.get() { 2 + below(16 << below(12)) } else { u64::MAX };
            let process = async {
                let (first, second) = (Box::pin(self.connect(sites[0])).await, Box::pin(self.connect(sites[1])).await);
                mirror::run([&first, &second], &self.options, self).await
            };
            if run_for(polls, || is_over.get(), Box::pin(process)).await.is_none() && !is_over.get() {
                base::rare::reached("mirror process killed");
            }
            executor::sleep(PAUSE).await;
        }
    }
}
