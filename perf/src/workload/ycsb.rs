//! The Yahoo! Cloud Serving Benchmark's core workloads over raw keys. Parameters have YCSB's names.
//!
//! Source: Cooper et al., "Benchmarking cloud serving systems with YCSB", SoCC 2010, and the workload files of the
//! original. A record is one value of `fieldcount` × `fieldlength` bytes, as go-ycsb stores it in TiKV.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::Prng;
use base::hash::mix64;
use bytes::Bytes;
use proto::kvrpcpb::RawScanRequest;

use crate::client::tikv::{RpcMode, Tikv};
use crate::load::{Completion, Worker};
use crate::workload::zipf::{self, Zipf};
use crate::workload::{Session, raw};

/// The distribution of requests over records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Distribution {
    Uniform,
    /// Zipfian, with the popular records scattered over the key space.
    Zipfian,
    /// Zipfian, with the newest records the most popular.
    Latest,
}

/// The parameters of a workload. Operations that the proportions do not cover are reads.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Parameters {
    pub(crate) recordcount: u64,
    pub(crate) fieldcount: usize,
    pub(crate) fieldlength: usize,
    pub(crate) updateproportion: f64,
    pub(crate) insertproportion: f64,
    pub(crate) scanproportion: f64,
    pub(crate) readmodifywriteproportion: f64,
    pub(crate) maxscanlength: u64,
    pub(crate) requestdistribution: Distribution,
}

pub(crate) const WORKLOADS: [char; 6] = ['A', 'B', 'C', 'D', 'E', 'F'];

impl Parameters {
    /// Returns the parameters of the core workload `letter`.
    pub(crate) fn core(letter: char) -> Parameters {
        let reads = Parameters {
            recordcount: 50_000,
            fieldcount: 10,
            fieldlength: 100,
            updateproportion: 0.0,
            insertproportion: 0.0,
            scanproportion: 0.0,
            readmodifywriteproportion: 0.0,
            maxscanlength: 100,
            requestdistribution: Distribution::Zipfian,
        };
        match letter {
            'A' => Parameters { updateproportion: 0.5, ..reads },
            'B' => Parameters { updateproportion: 0.05, ..reads },
            'D' => Parameters { insertproportion: 0.05, requestdistribution: Distribution::Latest, ..reads },
            'E' => Parameters { scanproportion: 0.95, insertproportion: 0.05, ..reads },
            'F' => Parameters { readmodifywriteproportion: 0.5, ..reads },
            _ => reads,
        }
    }

    /// Sets a parameter from `name=value`.
    pub(crate) fn set(&mut self, text: &str) -> Result<()> {
        fn number<T: std::str::FromStr>(field: &mut T, value: &str) -> bool {
            value.parse().map(|value| *field = value).is_ok()
        }
        let (name, value) =
            text.split_once('=').with_context(|| format!("invalid YCSB parameter {text:?}; use name=value"))?;
        let is_valid = match name {
            "recordcount" => number(&mut self.recordcount, value) && self.recordcount > 0,
            "fieldcount" => number(&mut self.fieldcount, value),
            "fieldlength" => number(&mut self.fieldlength, value),
            "maxscanlength" => number(&mut self.maxscanlength, value) && self.maxscanlength > 0,
            "updateproportion" => number(&mut self.updateproportion, value),
            "insertproportion" => number(&mut self.insertproportion, value),
            "scanproportion" => number(&mut self.scanproportion, value),
            "readmodifywriteproportion" => number(&mut self.readmodifywriteproportion, value),
            "requestdistribution" => {
                clap::ValueEnum::from_str(value, false).map(|parsed| self.requestdistribution = parsed).is_ok()
            }
            _ => bail!("unsupported YCSB parameter {name:?}"),
        };
        // Values are sliced from a 1 MiB pool.
        let fits = (1..1 << 19).contains(&self.record_bytes());
        if is_valid && fits { Ok(()) } else { Err(anyhow!("invalid value {value:?} for YCSB parameter {name}")) }
    }

    pub(crate) fn record_bytes(&self) -> usize {
        self.fieldcount.saturating_mul(self.fieldlength)
    }

    fn choose(&self, prng: &mut Prng) -> Operation {
        let mut at = prng.unit();
        for (proportion, operation) in [
            (self.updateproportion, Operation::Update),
            (self.insertproportion, Operation::Insert),
            (self.scanproportion, Operation::Scan),
            (self.readmodifywriteproportion, Operation::ReadModifyWrite),
        ] {
            if at < proportion {
                return operation;
            }
            at -= proportion;
        }
        Operation::Read
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Read,
    Update,
    Insert,
    Scan,
    ReadModifyWrite,
}

/// Returns the key of record `number`. Keys are hashed, as with YCSB's `insertorder=hashed`.
pub(crate) fn key(number: u64) -> Bytes {
    format!("user{:016x}", mix64(number)).into()
}

/// Tracks inserts. The records `0..count` are all written and may be read.
#[derive(Debug)]
pub(crate) struct Records {
    count: Cell<u64>,
    next: Cell<u64>,
    /// Records written while an earlier insert is still in flight.
    ahead: RefCell<BTreeSet<u64>>,
}

impl Records {
    /// Starts with `count` loaded records.
    pub(crate) fn new(count: u64) -> Rc<Records> {
        Rc::new(Records { count: Cell::new(count), next: Cell::new(count), ahead: RefCell::default() })
    }

    /// Allocates the number of a new record.
    fn allocate(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    fn written(&self, number: u64) {
        let mut ahead = self.ahead.borrow_mut();
        ahead.insert(number);
        while ahead.remove(&self.count.get()) {
            self.count.set(self.count.get() + 1);
        }
    }
}

pub(crate) struct YcsbWorker {
    session: Session,
    parameters: Parameters,
    popular: Zipf,
    records: Rc<Records>,
}

impl YcsbWorker {
    /// Returns `count` workers that read and insert into `records`.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        parameters: Parameters,
        records: &Rc<Records>,
        count: usize,
        prng: &mut Prng,
    ) -> Vec<YcsbWorker> {
        let popular = Zipf::new(parameters.recordcount, zipf::YCSB);
        let worker = |session| YcsbWorker { session, parameters, popular, records: Rc::clone(records) };
        Session::many(client, RpcMode::Batched, count, parameters.recordcount, prng).map(worker).collect()
    }

    fn random_key(&mut self) -> Bytes {
        let records = self.records.count.get();
        let number = match self.parameters.requestdistribution {
            Distribution::Uniform => self.session.prng.below(records),
            // Hash the rank, so that popular records are not adjacent.
            Distribution::Zipfian => mix64(self.popular.draw(&mut self.session.prng)) % records,
            Distribution::Latest => records - self.popular.draw(&mut self.session.prng),
        };
        key(number)
    }

    async fn read(&mut self, key: Bytes) -> Result<()> {
        let response = raw::get(&self.session.client, self.session.route(), key).await?;
        let bytes = response.value.len();
        let is_complete = bytes == self.parameters.record_bytes();
        ensure!(is_complete, "read returned a record of the wrong size, {bytes} bytes: {response:?}");
        Ok(())
    }

    async fn write(&mut self, key: Bytes) -> Result<()> {
        let value = self.session.random_value(self.parameters.record_bytes());
        raw::put(&self.session.client, self.session.route(), key, value).await
    }

    /// Scans a random number of records, or up to the last one.
    async fn scan(&mut self, mut start_key: Bytes) -> Result<()> {
        let wanted = 1 + self.session.prng.below(self.parameters.maxscanlength) as usize;
        let mut found = 0;
        while found < wanted && start_key.starts_with(b"user") {
            let (limit, end_key) = (u32::try_from(wanted - found)?, Bytes::from_static(b"uses"));
            let request = RawScanRequest { start_key: start_key.clone(), end_key, limit, ..Default::default() };
            found += self.session.send(&start_key, request).await?.kvs.len();
            if found < wanted {
                (_, start_key) = self.session.client.region_bounds(&start_key).await?;
            }
        }
        ensure!(found > 0, "a scan from an existing record returned no rows");
        Ok(())
    }
}

impl Worker for YcsbWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        match self.parameters.choose(&mut self.session.prng) {
            Operation::Insert => {
                let number = self.records.allocate();
                self.write(key(number)).await?;
                self.records.written(number);
            }
            operation => {
                let key = self.random_key();
                match operation {
                    Operation::Read => self.read(key).await?,
                    Operation::Update => self.write(key).await?,
                    Operation::Scan => self.scan(key).await?,
                    _ => {
                        self.read(key.clone()).await?;
                        self.write(key).await?;
                    }
                }
            }
        }
        Ok(Completion::now(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_follow_the_configured_proportions() {
        let mut prng = Prng::new(3);
        for letter in WORKLOADS {
            let parameters = Parameters::core(letter);
            let mut seen = [0u32; 5];
            (0..100_000).for_each(|_| seen[parameters.choose(&mut prng) as usize] += 1);
            let rest = 1.0
                - parameters.updateproportion
                - parameters.insertproportion
                - parameters.scanproportion
                - parameters.readmodifywriteproportion;
            let expected = [
                rest,
                parameters.updateproportion,
                parameters.insertproportion,
                parameters.scanproportion,
                parameters.readmodifywriteproportion,
            ];
            for (count, share) in seen.iter().zip(expected) {
                assert!((f64::from(*count) / 1e5 - share).abs() < 0.01, "{letter}: {seen:?}");
            }
        }
    }

    #[test]
    fn a_record_is_readable_once_all_before_it_are_written() {
        let records = Records::new(10);
        let (first, second, third) = (records.allocate(), records.allocate(), records.allocate());
        records.written(third);
        records.written(first);
        assert_eq!(records.count.get(), 11);
        records.written(second);
        assert_eq!(records.count.get(), 13);
    }

    #[test]
    fn parameters_are_set_by_name() {
        let mut parameters = Parameters::core('A');
        parameters.set("requestdistribution=uniform").expect("known");
        parameters.set("recordcount=7").expect("known");
        assert_eq!((parameters.requestdistribution, parameters.recordcount), (Distribution::Uniform, 7));
        for wrong in ["recordcount", "recordcount=0", "requestdistribution=odd", "colour=red", "fieldlength=9999999"] {
            assert!(parameters.set(wrong).is_err(), "{wrong}");
        }
    }
}
