//! Keeps the node in line with the [cluster facts](pd_client::ClusterFacts), and PD's record of them from falling back.
//!
//! A start is [admitted](admit) before the node has changed any file. It [raises](register) the record only once the
//! shards are open, so a start that fails binds nobody. The node keeps a copy of the record in `cluster-facts.json`, and
//! [joins](follow) it into a PD that was rebuilt or forced.

use std::sync::Arc;
use std::time::Duration;

use encryption::Method;
use pd_client::{
    Applicant, ClusterFacts, DataFormat, FactsRecord, Inheritance, Past, PdClient, PdClientError, ServerNames,
};
use proto::metapb::Store;
use proto::rpc::Code;
use serde::{Deserialize, Serialize};
use shard::{ApiMode, InjectedBug};

use crate::error::pd_error;
use crate::ident::api_name;
use crate::{Node, NodeConfig, NodeError, NodeIdent, state_file};

const FILE: &str = "cluster-facts.json";
/// A round of GC reads the record itself, so only a recovered PD waits for this.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(10);
const FORMATS: [(ApiMode, DataFormat); 3] =
    [(ApiMode::V1, DataFormat::V1), (ApiMode::V1Ttl, DataFormat::V1Ttl), (ApiMode::V2, DataFormat::V2)];

/// The contents of the file. See docs/reference/formats.md.
#[derive(Serialize, Deserialize)]
struct Saved {
    record: FactsRecord,
    /// The values of the node's last start.
    own: ClusterFacts,
}

fn own_facts(config: &NodeConfig) -> ClusterFacts {
    ClusterFacts {
        format: FORMATS.iter().find(|(api, _)| *api == config.api).expect("all modes are listed").1,
        authorization: config.server.authorizer.as_ref().map(|it| it.settings().mode).unwrap_or_default(),
        is_encrypted: config.encryption().method() != Method::Plaintext,
        gc_life_time_ms: u64::try_from(config.shard.gc.life_time.as_millis()).unwrap_or(u64::MAX),
        entry_bytes_max: config.shard.entry_max_bytes,
    }
}

fn own_names(config: &NodeConfig) -> Option<ServerNames> {
    let settings = config.server.authorizer.as_ref()?.settings();
    Some(ServerNames { nodes: settings.nodes.clone(), admins: settings.admins.clone() })
}

/// Returns whether PD has no etcd, or no space in it. Neither may keep a node from starting.
fn cannot_store(error: &PdClientError) -> bool {
    matches!(error, PdClientError::Call(status) if matches!(status.code, Code::Unimplemented | Code::ResourceExhausted))
}

/// Checks the configuration against the cluster's facts, and creates their record if there is none.
///
/// # Errors
/// They conflict, or the node must end because it has an [inheritance](Node::inheritance).
pub(crate) async fn admit(node: &Node, pd: &PdClient) -> Result<(), NodeError> {
    let (config, ident) = (&node.config, NodeIdent::load(&node.config.data_dir).await?);
    // `identify` reports the data directory of another cluster.
    if ident.as_ref().is_some_and(|ident| ident.cluster_id != pd.cluster_id()) {
        return Ok(());
    }
    let (own, mut absent) = (own_facts(config), config.absent);
    let stored = ident.as_ref().and_then(|ident| FORMATS.iter().find(|(api, _)| api_name(*api) == ident.api));
    let format = stored.map_or(own.format, |(_, format)| *format);
    if let Some(ident) = ident.as_ref().filter(|_| !absent.allow_format(own.format, format)) {
        ident.check(pd.cluster_id(), config.api)?;
    }
    let saved = state_file::load::<Saved>(&config.data_dir.join(FILE)).await;
    let saved = saved.filter(|saved| ident.is_some() && saved.record.cluster_id == pd.cluster_id());
    let past = match (&ident, &saved) {
        (None, _) => Past::New,
        (_, None) => Past::Unknown,
        (_, Some(saved)) => Past::Had(saved.own),
    };
    let stores = pd.member_stores().await.map_err(pd_error)?;
    let others = Vec::from_iter(stores.into_iter().filter(|it| Some(it.id) != ident.as_ref().map(|own| own.store_id)));
    let copy = saved.map(|saved| saved.record);
    let record = Box::pin(establish(config, pd, ClusterFacts { format, ..own }, past, copy, &others)).await?;
    node.facts.store(Some(Arc::new(record.clone())));
    if config.shard.is_injected(InjectedBug::ClusterFactsIgnored) {
        return Ok(());
    }
    let has_master_key = config.encryption().has_master_key();
    if past != Past::New && others.is_empty() && has_master_key && record.facts.is_encrypted && !own.is_encrypted {
        // A refusal would take the whole cluster down, and encrypting on costs nothing but time.
        if !std::mem::replace(&mut absent.encryption_method, true) {
            tracing::warn!(
                "encrypting despite the method plaintext, until `basalt ctl facts set encryption off` and a restart"
            );
        }
    }
    let applicant = Applicant { own, absent, past, has_master_key, has_tls: config.server.tls.is_some() };
    let mut facts = applicant.admit(&record.facts).map_err(|conflict| NodeError::Refused(conflict.to_string()))?;
    if past != Past::New {
        facts.format = format;
    }
    if facts.is_encrypted {
        config.encryption().require();
    }
    if facts == own_facts(config) {
        return Ok(());
    }
    node.inheritance.get_or_init(|| Inheritance { facts, names: record.names().clone() });
    Err(NodeError::Stopped)
}

/// Returns PD's record, after joining in the node's `copy` and the values of the `others` that run an earlier release.
async fn establish(
    config: &NodeConfig,
    pd: &PdClient,
    own: ClusterFacts,
    past: Past,
    copy: Option<FactsRecord>,
    others: &[Store],
) -> Result<FactsRecord, NodeError> {
    let found = match pd.facts_record().await {
        Err(error) if cannot_store(&error) => return Ok(copy.unwrap_or(FactsRecord::new(pd.cluster_id(), own))),
        found => found.map_err(pd_error)?,
    };
    let members = pd.facts_of_stores(others, config.server.tls.as_ref()).await.map_err(pd_error)?;
    let mut is_first = false;
    let mut record = match found.into_iter().chain(copy).reduce(|found, copy| found.join(&copy)) {
        Some(record) => record,
        None => {
            let reports = Vec::from_iter(members.facts.values().copied().chain((past != Past::New).then_some(own)));
            is_first = reports.is_empty();
            if is_first {
                check_first_node(config, pd, others).await?;
            }
            FactsRecord::new(pd.cluster_id(), ClusterFacts::of_members(&reports).unwrap_or(own))
        }
    };
    members.surveyed.iter().for_each(|store| record.facts.raise(&members.facts[store]));
    if let Some(names) = members.names.or_else(|| own_names(config)).filter(|_| record.names().nodes.is_empty()) {
        record.set_names(names);
    }
    // A new node that loses the race to be the first is checked like any other.
    let update = |found: Option<FactsRecord>| match found {
        Some(found) if is_first => found,
        Some(found) => found.join(&record),
        None => record.clone(),
    };
    let stored = Box::pin(pd.update_facts_record(update)).await;
    match stored {
        Err(error) if cannot_store(&error) => Ok(record),
        stored => stored.map_err(pd_error),
    }
}

/// Fails unless a new node, which has found no record and no member's values, may give the cluster its own.
async fn check_first_node(config: &NodeConfig, pd: &PdClient, others: &[Store]) -> Result<(), NodeError> {
    if !pd.is_bootstrapped().await.map_err(pd_error)? {
        return if config.join_only { Err(NodeError::NoCluster) } else { Ok(()) };
    }
    // A rebuilt PD knows no store until one returns.
    if others.iter().all(|store| store.status_address.is_empty()) && !pd.stores().await.map_err(pd_error)?.is_empty() {
        return Ok(());
    }
    let reason = "it has no record of the cluster facts, and no member shows them on its status port; start a member \
                  with this release or, if all are lost, run `basalt ctl facts set format FORMAT`";
    Err(NodeError::Pd(reason.into()))
}

/// Raises the record to the node's values, and reports them. Call it before `store` registers.
pub(crate) async fn register(node: &Node, pd: &PdClient, store: &Store) -> Result<(), NodeError> {
    let Some(mut record) = node.facts.load().as_deref().cloned() else { return Ok(()) };
    record.facts.raise(&own_facts(&node.config));
    own_names(&node.config).into_iter().for_each(|names| record.set_names(names));
    node.facts.store(Some(Arc::new(record)));
    match Box::pin(exchange(node, pd, Some(store))).await {
        Err(error) if cannot_store(&error) => tracing::warn!(%error, "failed to record the cluster facts in PD"),
        exchanged => exchanged.map_err(pd_error)?,
    }
    save(node).await;
    Ok(())
}

/// Makes PD's record and the node's copy equal. With `store`, also reports the node's values.
async fn exchange(node: &Node, pd: &PdClient, store: Option<&Store>) -> Result<(), PdClientError> {
    let Some(known) = node.facts.load_full() else { return Ok(()) };
    let join = |found: Option<FactsRecord>| found.map_or_else(|| (*known).clone(), |found| found.join(&known));
    let record = pd.update_facts_record(join).await?;
    // Another task may have learned more meanwhile.
    node.facts.rcu(|known| known.as_ref().map(|known| Arc::new(record.clone().join(known))));
    match store {
        Some(store) => pd.report_facts(store, own_facts(&node.config)).await,
        None => Ok(()),
    }
}

/// Returns the record that is now in the file, if the write has succeeded.
async fn save(node: &Node) -> Option<Arc<FactsRecord>> {
    let record = node.facts.load_full()?;
    let saved = Saved { record: (*record).clone(), own: own_facts(&node.config) };
    state_file::save(&node.config.data_dir.join(FILE), &saved).await.then_some(record)
}

/// Follows the record until the node stops, and gives a recovered PD back what it has lost.
pub(crate) async fn follow(node: Arc<Node>, pd: PdClient, store: Store) {
    let saved = state_file::load::<Saved>(&node.config.data_dir.join(FILE)).await;
    let mut saved = saved.filter(|saved| saved.own == own_facts(&node.config)).map(|saved| Arc::new(saved.record));
    let mut incarnation = pd.watermarks().incarnation;
    loop {
        executor::sleep(POLL_INTERVAL).await;
        let (Ok(found), current) = (Box::pin(pd.poll_facts_record()).await, pd.watermarks().incarnation) else {
            continue;
        };
        if found.as_ref() != node.facts.load().as_deref() || current != incarnation {
            match Box::pin(exchange(&node, &pd, Some(&store))).await {
                Ok(()) => incarnation = current,
                Err(error) => tracing::warn!(%error, "failed to compare the cluster facts with PD's"),
            }
        }
        if saved != node.facts.load_full() {
            saved = save(&node).await;
        }
    }
}

/// Returns the cluster's GC life time as the node last knew it.
pub(crate) fn known_gc_life_time(node: &Node) -> Duration {
    let record = node.facts.load();
    let record = record.as_ref().filter(|_| !node.config.shard.is_injected(InjectedBug::ClusterFactsIgnored));
    record.map_or(node.config.shard.gc.life_time, |record| record.facts.gc_life_time())
}

/// Returns the cluster's current GC life time. Whatever removes versions or aborts transactions must use this.
pub(crate) async fn gc_life_time(node: &Node, pd: &PdClient) -> Result<Duration, PdClientError> {
    match Box::pin(exchange(node, pd, None)).await {
        Err(error) if !cannot_store(&error) => Err(error),
        _ => Ok(known_gc_life_time(node)),
    }
}
