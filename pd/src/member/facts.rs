//! Checks a starting member against the [cluster facts](pd_client::ClusterFacts) that concern PD: authorization and
//! encryption. A member follows them, and only nodes raise them.

use std::io::ErrorKind;
use std::time::Duration;

use auth::{Mode, Settings};
use futures_util::future::join_all;
use net::{Channel, ChannelConfig};
use pd_client::{Applicant, ClusterFacts, FactsRecord, Inheritance, Past, ServerNames};
use pd_core::raft::PersistentState;
use proto::rpc::{Code, Status};
use serde::{Deserialize, Serialize};

use super::Member;
use super::group::with_scheme;
use crate::config::PdConfig;
use crate::error::PdError;

const FILE: &str = "own-facts.json";
const FORMAT: u32 = 1;
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The protections of the member's last start. See docs/reference/formats.md.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    format: u32,
    authorization: Mode,
    is_encrypted: bool,
}

impl Stored {
    fn of(config: &PdConfig) -> Stored {
        let authorization =
            config.server.authorizer.as_ref().map_or(Mode::Off, |authorizer| authorizer.settings().mode);
        let is_encrypted = config.journal.encryption.method() != encryption::Method::Plaintext;
        Stored { format: FORMAT, authorization, is_encrypted }
    }

    /// Takes the facts that do not concern PD from `others`.
    fn among(self, others: &ClusterFacts) -> ClusterFacts {
        ClusterFacts { authorization: self.authorization, is_encrypted: self.is_encrypted, ..*others }
    }
}

/// Reads the record through the member at `url`.
pub(super) async fn fetch(config: &PdConfig, url: &str) -> Result<Option<FactsRecord>, Status> {
    let channels = ChannelConfig { tls: config.server.tls.clone(), ..ChannelConfig::default() };
    match FactsRecord::fetch(Channel::new(with_scheme(url, config), channels), FETCH_TIMEOUT).await {
        Err(status) if status.code == Code::Unimplemented => Ok(None),
        record => record,
    }
}

/// Checks a member by the record in its own state, and remembers its protections.
///
/// # Errors
/// See [`admit`].
pub(crate) async fn admit_member(config: &PdConfig, persisted: &PersistentState) -> Result<(), PdError> {
    let path = config.data_dir.join(FILE);
    let last = match executor::fs::read(&path).await {
        Err(source) if source.kind() != ErrorKind::NotFound => return Err(PdError::DataDir { path, source }),
        text => text.ok().and_then(|text| serde_json::from_slice(&text).ok()),
    };
    let last = last.filter(|last: &Stored| last.format == FORMAT);
    // The last changes may be committed, but not yet known as that.
    let latest = persisted.at_end_of_log().ok();
    let state = latest.as_ref().map_or(&persisted.state, |(state, _)| state);
    let stored = state.space().get(FactsRecord::KEY.as_bytes());
    let mut record = stored.and_then(|stored| FactsRecord::decode(&stored.value).ok());
    let cluster_id = state.cluster_id().0;
    drop(latest);
    let own = Stored::of(config);
    if last.is_some_and(|last| last != own) {
        // The member may have been down while a fact was raised or lowered.
        let others = persisted.membership.members().iter().filter(|member| member.id != persisted.own_id);
        let urls = others.map(|member| &member.url).filter(|url| !url.is_empty());
        let fetched = join_all(urls.map(|url| fetch(config, url))).await.into_iter().flatten().flatten();
        let of_cluster = fetched.filter(|other| other.cluster_id == cluster_id);
        record = record.into_iter().chain(of_cluster).reduce(|joined, other| joined.join(&other));
    }
    if let Some(record) = record {
        admit(config, &record, last.map_or(Past::Unknown, |last| Past::Had(last.among(&record.facts))))?;
    }
    let is_protected = own.is_encrypted || own.authorization != Mode::Off;
    if last.map_or(is_protected, |last| last != own) {
        let text = serde_json::to_vec(&own).expect("plain data is valid JSON");
        if let Err(error) = executor::fs::write_atomic(&path, &text).await {
            tracing::warn!(%error, path = %path.display(), "failed to record the member's protections");
        }
    }
    Ok(())
}

/// Checks the configuration against `record`.
///
/// # Errors
/// [`PdError::Conflict`], or [`PdError::Inherits`] if the member must [`inherit`] and start again.
pub(super) fn admit(config: &PdConfig, record: &FactsRecord, past: Past) -> Result<(), PdError> {
    let own = Stored::of(config).among(&record.facts);
    let (has_master_key, has_tls) = (config.journal.encryption.has_master_key(), config.server.tls.is_some());
    let values = Applicant { own, absent: config.absent, past, has_master_key, has_tls }.admit(&record.facts)?;
    if values == own {
        return Ok(());
    }
    Err(PdError::Inherits(Box::new(Inheritance { facts: values, names: record.names().clone() })))
}

/// Waits until a member that runs without authorization would inherit it at a start. That happens when the nodes give
/// their record back to a rebuilt PD.
pub(crate) async fn until_inheritance(member: &Member) {
    let config = &member.config;
    if config.server.authorizer.is_some() || config.server.tls.is_none() || !config.absent.authorization_mode {
        return std::future::pending().await;
    }
    loop {
        executor::sleep(POLL_INTERVAL).await;
        let stored = member.node.borrow().state().space().get(FactsRecord::KEY.as_bytes()).map(|it| it.value.clone());
        if let Some(Ok(record)) = stored.map(|value| FactsRecord::decode(&value))
            && record.facts.authorization != Mode::Off
            && let Err(PdError::Inherits(inherited)) =
                admit(config, &record, Past::Had(Stored::of(config).among(&record.facts)))
            && inherit(&mut PdConfig::clone(config), &inherited).is_ok()
        {
            return;
        }
    }
}

/// Gives the configuration the values of [`PdError::Inherits`].
///
/// # Errors
/// The member's certificate is not among those of the nodes.
pub(crate) fn inherit(
    config: &mut PdConfig,
    Inheritance { facts: values, names }: &Inheritance,
) -> Result<(), PdError> {
    if values.is_encrypted {
        config.journal.encryption.require();
    }
    if values.authorization != Stored::of(config).authorization {
        let ServerNames { nodes, admins } = config.server_names.clone().or(names);
        if let Some(tls) = &config.server.tls {
            tls.check_node(&nodes).map_err(PdError::Authorization)?;
            tls.serve_as(&nodes);
        }
        config.server.authorizer = net::Authorizer::new(Settings { mode: values.authorization, nodes, admins });
    }
    tracing::info!(authorization = %values.authorization, values.is_encrypted, "inheriting the cluster facts");
    Ok(())
}
