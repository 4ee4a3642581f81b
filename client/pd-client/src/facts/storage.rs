//! Reads and changes the record and the reports. They are keys in etcd, so that they work with every PD.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use proto::etcdserverpb::{KvClient, RangeRequest};
use proto::metapb::Store;
use proto::mvccpb::KeyValue;
use proto::rpc::{CallContext, Code, Status};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{AuthorizationMode, ClusterFacts, FactsRecord, ServerNames};
use crate::etcd::change;
use crate::{PdClient, PdClientError, tikv_stores};

const REPORTS: &str = "/basalt/facts/stores/";
/// How long a store without a report may take to show its settings. A node's start waits for that.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// The values with which a store has run since its start at `start_timestamp`.
#[derive(Serialize, Deserialize)]
struct Report {
    store: u64,
    start_timestamp: i64,
    facts: ClusterFacts,
}

/// The values with which stores run.
#[derive(Clone, Debug, Default)]
pub struct MemberFacts {
    /// The values by store ID.
    pub facts: BTreeMap<u64, ClusterFacts>,
    /// The stores that had to be asked. The record may lack their values.
    pub surveyed: Vec<u64>,
    /// The names of one of those that has authorization.
    pub names: Option<ServerNames>,
}

impl FactsRecord {
    /// Reads the record through one PD member, of whichever cluster.
    pub async fn fetch(member: net::Channel, timeout: Duration) -> Result<Option<FactsRecord>, Status> {
        let request = RangeRequest { key: FactsRecord::KEY.into(), ..Default::default() };
        let cx = CallContext::with_deadline(executor::now() + timeout);
        KvClient::new(member).range(cx, &request).await?.kvs.first().map(parse).transpose()
    }
}

fn parse(pair: &KeyValue) -> Result<FactsRecord, Status> {
    FactsRecord::decode(&pair.value).map_err(Status::invalid_argument)
}

impl PdClient {
    /// Returns the record, which exists once a node later than 0.4.0 has started. The call is not retried.
    pub async fn facts_record(&self) -> Result<Option<FactsRecord>, PdClientError> {
        self.own_record(self.etcd_get(&FactsRecord::KEY.into()).await?.as_ref())
    }

    /// Like [`facts_record`](Self::facts_record), but a failure starts no search for the leader.
    pub async fn poll_facts_record(&self) -> Result<Option<FactsRecord>, PdClientError> {
        self.own_record(self.etcd_poll(FactsRecord::KEY, false).await?.as_ref())
    }

    fn own_record(&self, pair: Option<&KeyValue>) -> Result<Option<FactsRecord>, PdClientError> {
        Ok(pair.map(parse).transpose()?.filter(|record| record.cluster_id == self.cluster_id()))
    }

    /// Replaces the record by what `update` makes of it, and returns that. `update` runs again if it loses a race.
    pub async fn update_facts_record(
        &self,
        update: impl Fn(Option<FactsRecord>) -> FactsRecord,
    ) -> Result<FactsRecord, PdClientError> {
        let key = Bytes::from(FactsRecord::KEY);
        loop {
            let pair = self.etcd_get(&key).await?;
            let found = self.own_record(pair.as_ref())?;
            let record = update(found.clone());
            if found.as_ref() == Some(&record) {
                return Ok(record);
            }
            // Unlike etcd's calls, this one fails if another cluster has taken PD's address.
            self.is_bootstrapped().await?;
            if self.etcd_swap(&key, pair.map_or(0, |pair| pair.mod_revision), Some(record.encode().into())).await? {
                return Ok(record);
            }
        }
    }

    /// Reports the values with which `store` runs. The call is not retried.
    pub async fn report_facts(&self, store: &Store, facts: ClusterFacts) -> Result<(), PdClientError> {
        let report = Report { store: store.id, start_timestamp: store.start_timestamp, facts };
        let value = serde_json::to_vec(&report).expect("plain data is valid JSON");
        let put = change(&format!("{REPORTS}{}", store.id).into(), Some(value.into()));
        self.etcd_txn(Vec::new(), vec![put]).await.map(drop)
    }

    /// Returns the stores that hold data and run Basalt.
    pub async fn member_stores(&self) -> Result<Vec<Store>, PdClientError> {
        let mut stores = if self.is_bootstrapped().await? { self.stores().await? } else { Vec::new() };
        stores.retain(|store| tikv_stores::has_data(store) && !tikv_stores::is_tikv(store));
        Ok(stores)
    }

    /// Returns the values of `stores`. A store that has not reported since its start, as none of release 0.4.0 does, is
    /// asked on its status port. It is left out if it does not respond.
    pub async fn facts_of_stores(
        &self,
        stores: &[Store],
        tls: Option<&net::Tls>,
    ) -> Result<MemberFacts, PdClientError> {
        let (pairs, mut members) = (self.etcd_list(REPORTS).await?, MemberFacts::default());
        for report in pairs.iter().flat_map(|pair| serde_json::from_slice::<Report>(&pair.value)) {
            if stores.iter().any(|store| store.id == report.store && store.start_timestamp <= report.start_timestamp) {
                members.facts.insert(report.store, report.facts);
            }
        }
        let silent = Vec::from_iter(stores.iter().filter(|store| !members.facts.contains_key(&store.id)));
        let responses = join_all(silent.iter().map(|store| Box::pin(survey(store, tls)))).await;
        for (store, response) in silent.iter().zip(responses) {
            let Some((facts, names)) = response else { continue };
            members.facts.insert(store.id, facts);
            members.surveyed.push(store.id);
            members.names = members.names.or(names);
        }
        Ok(members)
    }

    /// Returns the cluster's facts for a tool: the record, or else what the stores show, also those of TiKV. `None` if
    /// none responds.
    pub async fn cluster_facts(&self, tls: Option<&net::Tls>) -> Result<Option<ClusterFacts>, PdClientError> {
        match self.facts_record().await {
            Ok(Some(FactsRecord { mut facts, .. })) => {
                // A store of release 0.4.0 does not raise the record.
                let members = Box::pin(self.facts_of_stores(&self.member_stores().await?, tls)).await?;
                members.surveyed.iter().for_each(|store| facts.raise(&members.facts[store]));
                return Ok(Some(facts));
            }
            Ok(None) => {}
            // A PD of release 0.4.0 shows the record only to administrators.
            Err(PdClientError::Call(status)) if status.code == Code::PermissionDenied => {}
            Err(error) => return Err(error),
        }
        let stores = self.stores().await?;
        let surveys =
            stores.iter().filter(|store| tikv_stores::has_data(store)).map(|store| Box::pin(survey(store, tls)));
        let shown = join_all(surveys).await.into_iter().flatten().map(|(facts, _)| facts);
        Ok(ClusterFacts::of_members(&Vec::from_iter(shown)))
    }
}

async fn survey(store: &Store, tls: Option<&net::Tls>) -> Option<(ClusterFacts, Option<ServerNames>)> {
    if store.status_address.is_empty() {
        return None;
    }
    let page = executor::timeout(SURVEY_TIMEOUT, tikv_stores::page(store, tls, "/config")).await.ok()?.ok()?;
    let config: Value = serde_json::from_slice(&page).ok()?;
    let facts = ClusterFacts::from_config(&config)?;
    let names = ServerNames::deserialize(&config["security"]["authorization"]).ok();
    Some((facts, names.filter(|_| facts.authorization != AuthorizationMode::Off)))
}
