//! A worker that reads or writes one key at a time, in a given proportion.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use base::Prng;
use base::codec::memcomparable;
use proto::kvrpcpb::GetRequest;

use crate::client::tikv::{RpcMode, Tikv};
use crate::load::{Access, Completion, Worker};
use crate::workload::data::{DataSet, RAW, key};
use crate::workload::txn::{self, REGION_A};
use crate::workload::{Session, raw};

/// A read that meets a commit in flight tries again this often, for about ten seconds.
const LOCK_PAUSE: Duration = Duration::from_millis(1);
const LOCK_RETRIES: u64 = 10_000;

#[derive(Clone, Copy)]
pub(crate) struct Mix {
    pub(crate) is_raw: bool,
    pub(crate) read_percent: u8,
}

pub(crate) struct MixedWorker {
    session: Session,
    mix: Mix,
}

impl MixedWorker {
    pub(crate) fn workers(client: &Rc<Tikv>, mix: Mix, count: usize, data: DataSet, prng: &mut Prng) -> Vec<Self> {
        Session::many(client, RpcMode::Batched, count, data, prng).map(|session| MixedWorker { session, mix }).collect()
    }

    /// Returns the number of retries.
    async fn read(&mut self) -> Result<u64> {
        let session = &mut self.session;
        if self.mix.is_raw {
            let key = session.random_key(RAW);
            let response = raw::get(&session.client, session.route(), key).await?;
            return session.check_value(&response.value).map(|()| 0);
        }
        let (key, version) = (session.random_key(REGION_A), session.client.timestamp().await?);
        for retries in 0..LOCK_RETRIES {
            let request = GetRequest { key: key.clone(), version, ..Default::default() };
            let response = session.send(&memcomparable(&key), request).await?;
            match response.error {
                None => return session.check_value(&response.value).map(|()| retries),
                Some(error) if error.locked.is_some() => executor::sleep(LOCK_PAUSE).await,
                Some(error) => bail!("a get failed: {error:?}"),
            }
        }
        Err(txn::unexpected_conflict())
    }

    async fn write(&mut self) -> Result<()> {
        let session = &mut self.session;
        let value = session.random_value(session.data.value_bytes);
        if self.mix.is_raw {
            let key = session.random_key(RAW);
            return raw::put(&session.client, session.route(), key, value).await;
        }
        let key = key(REGION_A, session.own_key_number());
        txn::write_pairs(&session.client, session.route(), vec![(key, value)]).await
    }
}

impl Worker for MixedWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        let (access, retries) = if self.session.prng.below(100) < self.mix.read_percent.into() {
            (Access::Read, self.read().await?)
        } else {
            (Access::Write, self.write().await.map(|()| 0)?)
        };
        Ok(Completion { access: Some(access), retries, ..Completion::now(1) })
    }
}
