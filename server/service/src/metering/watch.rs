//! The recent usage by label, for readers that poll.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Instant;
use executor::Class;

use crate::shared::metering::WINDOW;
use crate::shared::usage::Ranking;
use crate::shared::{Label, Metering, Usage};

/// How long the node goes on counting after a poll.
const LINGER: Duration = Duration::from_secs(60);
const ROWS_MAX: usize = 200;

/// The usage under one label.
#[derive(Debug)]
pub struct Row {
    /// The name in the client's certificate.
    pub user: Option<Arc<str>>,
    /// The other properties of the requests.
    pub label: Arc<Label>,
    /// What the requests have used.
    pub usage: Usage,
}

/// A node's recent usage.
#[derive(Debug)]
pub struct Report {
    /// The time that was counted. It is zero at the first poll.
    pub period: Duration,
    /// The labels with the most CPU time, the heaviest first.
    pub rows: Vec<Row>,
    /// The usage of all other labels.
    pub rest: Usage,
}

/// Returns the usage of the last 30 s, as far as it was counted, and keeps metering on for a minute.
///
/// All calls must come from one core.
pub async fn watch(metering: &Arc<Metering>) -> Report {
    let now = executor::now();
    if metering.watched_until.swap((now + LINGER).0, Ordering::Relaxed) == 0 {
        let (metering, reader) = (metering.clone(), metering.add_reader());
        executor::spawn_local(Class::Background, async move {
            let until = || Instant(metering.watched_until.load(Ordering::Relaxed));
            while executor::now() < until() {
                executor::sleep_until(until()).await;
            }
            metering.watched_until.store(0, Ordering::Relaxed);
            drop(reader);
        });
    }
    // The current second is not published yet.
    let (metering, running) = (metering.clone(), Duration::from_nanos(executor::unix_time().0 % 1_000_000_000));
    let since = metering.since();
    let period = now.since(since).saturating_sub(running).min(WINDOW);
    executor::blocking(Class::Foreground, move || {
        let mut sum = Ranking::default();
        for second in
            metering.read(&mut 0).iter().filter(|second| second.ended > since && now.since(second.ended) < WINDOW)
        {
            sum.merge(&second.by_label);
        }
        sum.trim(ROWS_MAX);
        let users = metering.user_names();
        let row = |(label, usage): (Arc<Label>, Usage)| Row { user: users.get(&label.user).cloned(), label, usage };
        let mut rows: Vec<Row> = sum.entries.into_iter().map(row).collect();
        rows.sort_by_key(|row| Reverse(row.usage.cpu_nanos));
        Report { period, rows, rest: sum.rest }
    })
    .await
}

#[cfg(test)]
mod tests {
    use executor::sim::{Sim, SimConfig};
    use shard::Origin;

    use super::*;
    use crate::state::meter::Meter;

    #[test]
    fn the_node_counts_only_while_it_is_watched() {
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", [10, 0, 0, 1].into());
        sim.start(node, 1, |_| Box::pin(std::future::pending()));
        let run = async {
            let metering = Arc::<Metering>::default();
            let origin = Origin { user: metering.user_id("ann"), ..Origin::default() };
            let account = Meter::new(metering.clone(), false, 100).open(0, &[], &origin);
            account.charge_read(1, 0);
            assert!(watch(&metering).await.rows.is_empty());
            account.charge_read(2, 0);
            executor::sleep(WINDOW / 2).await;
            let rows = watch(&metering).await.rows;
            assert_eq!(
                Vec::from_iter(rows.iter().map(|row| (row.user.as_deref(), row.usage.read_keys))),
                [(Some("ann"), 2)]
            );
            executor::sleep(LINGER - WINDOW / 4).await;
            assert!(metering.is_on());
            executor::sleep(WINDOW).await;
            assert!(!metering.is_on());
            assert!(watch(&metering).await.rows.is_empty() && metering.is_on());
        };
        sim.block_on(node, run, Duration::from_secs(600)).expect("the test finishes");
    }
}
