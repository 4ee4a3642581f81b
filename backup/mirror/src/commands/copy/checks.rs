//! What a copy refuses before it changes anything, and the mark of an unfinished copy.

use base::KeyRange;
use base::codec::decode_memcomparable;
use bytes::Bytes;
use client::Failure;
use pd_client::{MirrorRole, tikv_stores};
use proto::kvrpcpb::{ApiVersion, KvPair};

use super::pass::Pass;
use super::raw::{CFS, RawCf};
use crate::{Error, Pair, Result, Side};

/// Its value is the source's cluster id, in decimal.
static MARK: Bytes = Bytes::from_static(b"/basalt/mirror-copy");

/// Checks the roles and the API versions.
pub(super) async fn check_clusters(sides: [&Side; 2]) -> Result<()> {
    let pair = Pair::read(sides).await?;
    if let Some((side, record)) = sides.iter().zip(&pair.records).find(|(_, own)| own.role != MirrorRole::Independent) {
        let peer = &record.peer.endpoints;
        return Err(Error::Refused(format!("{side} is in a mirror with {peer}; end that with `basalt mirror stop`")));
    }
    pair.check_api()?;
    if sides[0].api == ApiVersion::V2 {
        let source = sides[0];
        return Err(Error::Refused(format!(
            "{source} has API V2, which a mirror can follow; use `basalt mirror start`"
        )));
    }
    for side in sides.into_iter().filter(|side| side.is_tikv && side.api == ApiVersion::V1ttl) {
        check_ttl_everywhere(side).await?;
    }
    Ok(())
}

/// The cluster's API version is that of one store, and a request for a TTL ends a TiKV without TTLs.
async fn check_ttl_everywhere(side: &Side) -> Result<()> {
    let stores = side.retry("list the stores", async || Ok(side.pd.stores().await?)).await?;
    let api_of = async |store| (store, tikv_stores::api_version(store, side.config.tls.as_ref()).await);
    let apis = futures_util::future::join_all(stores.iter().filter(|store| tikv_stores::is_tikv(store)).map(api_of));
    match apis.await.into_iter().find(|(_, api)| api.as_ref().is_ok_and(|api| *api != side.api)) {
        Some((store, _)) => Err(Error::Refused(format!(
            "store {} of {side} differs from the others in storage.enable-ttl or storage.api-version; remove it",
            store.id
        ))),
        None => Ok(()),
    }
}

/// Checks that raw writes are safe. Returns a TiKV store on which they are safe only in the default CF, if there is one.
pub(super) async fn check_target(target: &Side) -> Result<Option<u64>> {
    target.check_no_log_backup().await?;
    let tls = target.config.tls.as_ref();
    let stores = target.retry("list the stores", async || Ok(target.pd.stores().await?)).await?;
    tikv_stores::check_raw_writes(&stores, tls).await.map_err(|cause| target.error(cause))?;
    let mut resolving = None;
    for store in stores.iter().filter(|store| tikv_stores::is_tikv(store)) {
        // A store whose status port does not respond could serve a feed.
        if tikv_stores::resolves_timestamps(store, tls).await.map_err(|cause| target.error(cause))? {
            resolving.get_or_insert(store.id);
        }
    }
    Ok(resolving)
}

/// Reads the write and lock CFs, which are usually empty, and refuses the records of transactions. Their copies would lie
/// above the target's timestamps, and TiKV cannot read all of Basalt's.
pub(super) async fn check_source(pass: &Pass<'_>) -> Result<()> {
    let source = pass.source;
    let check = async |range: KeyRange| {
        for (cf, suffix_bytes, tags) in [("write", size_of::<u64>(), &b"PDLR"[..]), ("lock", 0, b"PDLSH")] {
            let user_key = |KvPair { key, value, .. }: &KvPair| {
                let (user_key, used) = decode_memcomparable(key).ok()?;
                (key.len() == used + suffix_bytes && tags.contains(value.first()?)).then_some(user_key)
            };
            let (raw, mut rest) = (RawCf::new(source, cf, pass.options), Some(range.clone()));
            while let Some(range) = rest {
                let (covered, pairs) = raw.scan(&range).await?;
                // A cluster with TTLs refuses transactions.
                if let Some(key) = pairs.iter().find_map(user_key).filter(|_| source.api == ApiVersion::V1) {
                    return Err(Error::Refused(format!(
                        "{source} has transactional data, such as the key \"{}\"; `copy` is for clusters with only raw \
                         keys, so use `basalt mirror start`, or a backup if it has both kinds",
                        key.escape_ascii()
                    )));
                } else if !pairs.is_empty() {
                    pass.check_writable(cf)?;
                }
                pass.charge(&pairs).await;
                rest = range.after(&covered);
            }
        }
        Ok(())
    };
    pass.each_region("checking", false, check).await
}

/// Marks the target, which must be empty. Returns false if it has an unfinished copy of the source already.
pub(super) async fn mark(pass: &Pass<'_>) -> Result<bool> {
    let (source, target) = (pass.source, pass.target);
    let own = Bytes::from(source.pd.cluster_id().to_string());
    let found = target.retry("read the mark of a copy", async || Ok(target.pd.etcd_get(&MARK).await?)).await?;
    if found.as_ref().is_some_and(|mark| mark.value == own) {
        return Ok(false);
    }
    check_empty(pass).await?;
    let revision = found.map_or(0, |mark| mark.mod_revision);
    // An earlier attempt may have succeeded without a response.
    let set = async || {
        Ok(target.pd.etcd_swap(&MARK, revision, Some(own.clone())).await?
            || target.pd.etcd_get(&MARK).await?.is_some_and(|mark| mark.value == own))
    };
    match target.retry("mark the copy", set).await? {
        true => Ok(true),
        false => Err(Error::Refused(format!("another cluster is being copied to {target}; use a new cluster"))),
    }
}

/// The data of transactions counts too, since a raw scan shows it.
async fn check_empty(Pass { source, target, options, .. }: &Pass<'_>) -> Result<()> {
    for cf in CFS {
        let (raw, mut rest) = (RawCf::new(target, cf, options), Some(KeyRange::default()));
        while let Some(range) = rest {
            let (covered, pairs) = raw.scan(&range).await?;
            if !pairs.is_empty() {
                return Err(Error::Refused(format!(
                    "{target} has data, and no unfinished copy of {source}; use a new cluster, or --compare-only to check \
                     a finished copy"
                )));
            }
            rest = range.after(&covered);
        }
    }
    Ok(())
}

pub(super) async fn remove_mark(target: &Side) -> Result<()> {
    let remove = async || match target.pd.etcd_get(&MARK).await? {
        Some(mark) if !target.pd.etcd_swap(&MARK, mark.mod_revision, None).await? => {
            Err(Failure::Transient("another process has changed it".into()))
        }
        _ => Ok(()),
    };
    target.retry("remove the mark of the copy", remove).await
}
