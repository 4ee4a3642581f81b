//! Refuses to put a cluster's data where it would lack the cluster's protections.

use anyhow::{Context as _, Result, ensure};
use backup::Cluster;
use client::Client;
use mirror::Side;
use pd_client::ClusterFacts;

/// Fails unless the cluster is known to store its data in plain text. `remedy` ends the message.
pub(crate) async fn refuse_plaintext(cluster: &Cluster, remedy: &str) -> Result<()> {
    let facts = facts(cluster).await?.with_context(|| {
        format!("no store's status port responds, so the cluster may be encrypted at rest; {remedy}")
    })?;
    ensure!(
        !facts.is_encrypted,
        "the cluster is encrypted at rest, but this would write its data in plain text; {remedy}"
    );
    Ok(())
}

/// Fails unless `to` is known to have the encryption and the authorization of `from`.
pub(crate) async fn refuse_weaker_target([from, to]: [&Side; 2]) -> Result<()> {
    let protections = async |side: &Side| -> Result<[(&'static str, bool); 2]> {
        let facts = facts(side).await.with_context(|| format!("cluster {side}"))?.with_context(|| {
            format!("no status port of {side} responds, so its protections are unknown; reach one, or pass --allow-unprotected")
        })?;
        Ok([("encryption at rest", facts.is_encrypted), ("authorization", facts.authorization == auth::Mode::Enforce)])
    };
    let pairs = protections(from).await?.into_iter().zip(protections(to).await?);
    let lacking = Vec::from_iter(pairs.filter(|(source, target)| source.1 && !target.1).map(|(source, _)| source.0));
    ensure!(
        lacking.is_empty(),
        "{from} has {}, which {to} lacks; turn that on there first, or pass --allow-unprotected",
        lacking.join(" and ")
    );
    Ok(())
}

async fn facts(client: &Client) -> Result<Option<ClusterFacts>> {
    let read = async || Ok(Box::pin(client.pd.cluster_facts(client.config.tls.as_ref())).await?);
    Ok(client.retry("read the cluster's facts", read).await?)
}
