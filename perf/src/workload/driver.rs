//! The workloads that can be chosen on the command line, and their keys in one cluster.

use std::rc::Rc;

use anyhow::Result;
use base::Prng;

use crate::client::tikv::{RpcMode, Tikv};
use crate::load::Load;
use crate::load::pace::Pace;
use crate::workload::calls::{CALL_KEYS, CallWorker, RawCall};
use crate::workload::data::{DataSet, RAW, key};
use crate::workload::mixed::{Mix, MixedWorker};
use crate::workload::pushdown::{self, PushdownWorker};
use crate::workload::raw::{self, RawOperation, RawWorker};
use crate::workload::txn::{self, Kind, TxnWorker};

/// A request type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Workload {
    /// Raw gets, one call each.
    Get,
    /// Raw gets through BatchCommands.
    BatchedGet,
    /// Raw puts, one call each.
    Put,
    /// Raw puts through BatchCommands.
    BatchedPut,
    /// Raw scans of 100 rows, one call each.
    Scan,
    /// Raw scans of 100 rows through BatchCommands.
    BatchedScan,
    /// Transactional gets.
    SnapshotGet,
    /// Transactional scans of 100 rows.
    SnapshotScan,
    /// One-phase commits of one key.
    OnePhase,
    /// Two-phase commits of two keys in two regions.
    TwoPhase,
    /// Coprocessor requests that select, sum, group or sort 100 rows.
    Pushdown,
    /// Raw gets and puts through BatchCommands.
    Mixed,
    /// Transactional gets at new timestamps, and one-phase commits of one key, through BatchCommands.
    TxnMixed,
}

/// What a workload sends.
enum Requests {
    Raw(RawOperation, RpcMode),
    Scan(RpcMode),
    Txn(Kind),
    Mixed { is_raw: bool },
    Pushdown,
}

impl Workload {
    fn requests(self) -> Requests {
        match self {
            Workload::Get => Requests::Raw(RawOperation::Get, RpcMode::Unary),
            Workload::BatchedGet => Requests::Raw(RawOperation::Get, RpcMode::Batched),
            Workload::Put => Requests::Raw(RawOperation::Put, RpcMode::Unary),
            Workload::BatchedPut => Requests::Raw(RawOperation::Put, RpcMode::Batched),
            Workload::Scan => Requests::Scan(RpcMode::Unary),
            Workload::BatchedScan => Requests::Scan(RpcMode::Batched),
            Workload::SnapshotGet => Requests::Txn(Kind::Get),
            Workload::SnapshotScan => Requests::Txn(Kind::Scan),
            Workload::OnePhase => Requests::Txn(Kind::OnePhase),
            Workload::TwoPhase => Requests::Txn(Kind::TwoPhase),
            Workload::Pushdown => Requests::Pushdown,
            Workload::Mixed => Requests::Mixed { is_raw: true },
            Workload::TxnMixed => Requests::Mixed { is_raw: false },
        }
    }

    pub(crate) fn is_raw(self) -> bool {
        !matches!(self.requests(), Requests::Txn(_) | Requests::Pushdown | Requests::Mixed { is_raw: false })
    }

    /// Returns how many times the workload loads its data set, each time under another prefix.
    pub(crate) fn copies(self) -> u64 {
        if self.is_raw() || self == Workload::Pushdown { 1 } else { 2 }
    }

    /// Returns the number of values that an operation reads or writes.
    pub(crate) fn values_per_operation(self) -> usize {
        match self.requests() {
            Requests::Scan(_) | Requests::Txn(Kind::Scan) => CALL_KEYS,
            Requests::Txn(Kind::TwoPhase) => 2,
            _ => 1,
        }
    }

    /// Returns the name in reports, by which the cost model also finds its formula.
    pub(crate) fn name(self) -> String {
        match self.requests() {
            Requests::Raw(operation, mode) => raw::raw_workload_name((operation, mode)),
            Requests::Scan(mode) => format!("{}, {}", RawCall::Scan.name(), mode.name()),
            Requests::Txn(kind) => kind.name().to_owned(),
            Requests::Pushdown => "pushdown, 100 rows".to_owned(),
            Requests::Mixed { is_raw: true } => "raw get and put, batched".to_owned(),
            Requests::Mixed { is_raw: false } => "get and 1PC, batched".to_owned(),
        }
    }
}

/// Loads the keys of workloads into a cluster, and starts loads on them.
pub(crate) struct Driver {
    pub(crate) client: Rc<Tikv>,
    data: DataSet,
    /// The share of reads in mixed workloads.
    pub(crate) read_percent: u8,
    /// The timestamp of transactional reads.
    pub(crate) snapshot: u64,
    prng: Prng,
}

impl Driver {
    pub(crate) fn new(client: Rc<Tikv>, data: impl Into<DataSet>) -> Driver {
        Driver { client, data: data.into(), read_percent: 50, snapshot: 0, prng: Prng::new(1) }
    }

    /// Writes the keys that `workloads` use.
    pub(crate) async fn load(&mut self, workloads: &[Workload]) -> Result<()> {
        if workloads.contains(&Workload::Pushdown) {
            pushdown::prepare(&self.client, self.data.keys).await?;
            self.snapshot = self.client.timestamp().await?;
        }
        if workloads.iter().any(|workload| !workload.is_raw() && *workload != Workload::Pushdown) {
            self.snapshot = txn::prepare(&self.client, self.data, &mut self.prng).await?;
        }
        if workloads.iter().any(|workload| workload.is_raw()) {
            let DataSet { keys, value_bytes, .. } = self.data;
            raw::write_all(&self.client, keys, value_bytes, |number| key(RAW, number), &mut self.prng).await?;
        }
        Ok(())
    }

    /// Starts a load with at most `in_flight` operations in flight. The rate of an open loop counts operations.
    pub(crate) fn start(&mut self, workload: Workload, in_flight: usize, mut pace: Pace) -> Load {
        let (client, data, prng) = (&self.client, self.data, &mut self.prng);
        match workload.requests() {
            Requests::Raw(operation, mode) => {
                let each = pace.group(raw::spread(mode, in_flight).1);
                let size = (in_flight / each, each);
                Load::start(RawWorker::workers(client, (operation, mode), size, data, prng), pace)
            }
            Requests::Scan(mode) => {
                Load::start(CallWorker::workers(client, (RawCall::Scan, mode), in_flight, data, prng), pace)
            }
            Requests::Pushdown => {
                Load::start(PushdownWorker::workers(client, in_flight, (data, self.snapshot), prng), pace)
            }
            Requests::Mixed { is_raw } => {
                let mix = Mix { is_raw, read_percent: self.read_percent };
                Load::start(MixedWorker::workers(client, mix, in_flight, data, prng), pace)
            }
            Requests::Txn(kind) => {
                Load::start(TxnWorker::workers(client, kind, in_flight, (data, self.snapshot), prng), pace)
            }
        }
    }
}
