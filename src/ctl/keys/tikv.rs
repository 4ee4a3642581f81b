//! Keeps the key commands from harming a TiKV cluster under API V1, whose change feed mishandles two kinds of keys.

use anyhow::{Result, anyhow, bail, ensure};
use base::KeyRange;
use bytes::Bytes;
use client::{Attempt, Region};
use pd_client::tikv_stores;
use proto::kvrpcpb::RawScanRequest;
use proto::metapb::Store;

use super::session::Session;
use crate::ctl::console::note;

const PAGE_KEYS: u32 = 4096;

/// Refuses a raw write that could end a store.
pub(super) async fn check_write(session: &Session) -> Result<()> {
    if !session.scope.is_plain() {
        return Ok(());
    }
    let tls = session.stores.config.tls.as_ref();
    tikv_stores::check_raw_writes(&stores(session).await?, tls).await.map_err(|why| anyhow!(why))
}

/// Refuses to follow transactional keys whose changes TiKV would drop, or whose regions raw clients write.
pub(super) async fn check_watch(session: &Session, range: &KeyRange) -> Result<()> {
    if session.scope.keyspace.is_some() || !stores(session).await?.iter().any(tikv_stores::is_tikv) {
        return Ok(());
    }
    ensure!(
        range.intersect(&KeyRange::new(b"r", b"s")).is_none(),
        "TiKV drops the changes of keys that start with `r`; watch a range that ends at `r`, or starts at `s`"
    );
    note("TiKV exits on a raw write to a watched region; checking that these regions have no raw keys");
    let (raw, mut walk) = (session.other_mode(), session.stores.walk("look for raw keys", range.encode()));
    let visit = async |region: &Region, _: &KeyRange| Ok(has_raw_key(&raw, region).await?.then_some(region.meta.id));
    while let Some(found) = walk.next(&visit).await? {
        if let Some(region) = found {
            bail!("region {region} has raw keys, and TiKV would exit on their next write; watch other regions");
        }
    }
    Ok(())
}

async fn stores(session: &Session) -> Result<Vec<Store>> {
    Ok(session.stores.retry("list the stores", async || Ok(session.stores.pd.stores().await?)).await?)
}

/// Reads the whole region, because TiKV also decodes the writes outside the subscribed range.
async fn has_raw_key(raw: &Session, region: &Region) -> Attempt<bool> {
    let KeyRange { start: mut start_key, end } = region.range.clone();
    loop {
        let scan =
            RawScanRequest { start_key, end_key: end.clone(), limit: PAGE_KEYS, key_only: true, ..Default::default() };
        let mut pairs = raw.stores.send(region, b"", scan).await?.kvs;
        // A store with API V2 refuses the scan, and has no such keys.
        pairs.retain(|pair| pair.error.is_none());
        if pairs.iter().any(|pair| !raw.scope.is_stored_version(&pair.key)) {
            return Ok(true);
        }
        let Some(last) = pairs.get(PAGE_KEYS as usize - 1) else { return Ok(false) };
        start_key = Bytes::from([&last.key[..], &[0]].concat());
    }
}
