//! An administrator adds short jobs of the balance-range scheduler.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;

use crate::sim::Plan;
use crate::sim::operators::{hex, http_request};
use crate::sim::workload::{Blocked, History, count};

const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE_MAX_MS: u64 = 4000;
const RULES: [&str; 3] = ["leader-scatter", "peer-scatter", "learner-scatter"];

/// All jobs have one alias, so PD queues none. The task has its own PRNG, so that it does not change a seed's faults.
pub(super) async fn run(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>, plan: Plan) {
    let mut prng = Prng::new(base::hash::fold(seed, 0xD157));
    while !stop.get() {
        if history.blocked.get() == Blocked::Nothing {
            let start = if prng.one_in(2) { Vec::new() } else { plan.draw_bound(&mut prng) };
            let job = format!(
                r#"{{"alias":"sim","engine":"tikv","rule":"{}","timeout":"{}s","start-key":"{}","end-key":""}}"#,
                RULES[prng.below(RULES.len() as u64) as usize],
                prng.range(1, 6),
                start.iter().flat_map(|byte| ["%".to_owned(), hex(&[*byte])]).collect::<String>(),
            );
            let request = http_request("PUT /pd/api/v1/scheduler-config/balance-range-scheduler/job", &job);
            if matches!(executor::timeout(TIMEOUT, request).await, Ok(Ok(true))) {
                count(&history.operators);
            }
        }
        executor::sleep(Duration::from_millis(prng.below(PAUSE_MAX_MS))).await;
    }
    count(&history.workers_done);
}
