//! Reads all data of a site as an ordinary client does, so that a comparison does not rest on the mirror's own reads.

use std::cell::Cell;
use std::collections::BTreeMap;

use ::client::{Client, Error, Failure};
use base::KeyRange;
use bytes::Bytes;
use proto::kvrpcpb::{self as kv, ApiVersion};

/// Returns the first key at which two sites differ now. A lock is a difference: it may have come back with a dropped table.
pub(super) async fn first_difference(first: &Client, second: &Client) -> Result<Option<Bytes>, Error> {
    let locked = Cell::new(None);
    let (first, second) = (Box::pin(contents(first, &locked)).await?, Box::pin(contents(second, &locked)).await?);
    Ok(locked
        .take()
        .or_else(|| first.keys().chain(second.keys()).find(|key| first.get(*key) != second.get(*key)).cloned()))
}

async fn contents(client: &Client, locked: &Cell<Option<Bytes>>) -> Result<BTreeMap<Bytes, Bytes>, Error> {
    let (version, mut all) = (client.timestamp().await?, BTreeMap::new());
    let modes = b"mrtx".iter().map(|mode| KeyRange::new(&[*mode], &[mode + 1]));
    for range in if client.api == ApiVersion::V2 { modes.collect() } else { vec![KeyRange::default()] } {
        let (is_raw, mut walk) =
            (client.api == ApiVersion::V2 && range.start == "r", client.walk("scan", range.encode()));
        let scan = async |region: &_, part: &KeyRange| {
            let Some(KeyRange { start: start_key, end: end_key }) = part.user_keys() else { return Ok(Vec::new()) };
            if is_raw {
                let request = kv::RawScanRequest { start_key, end_key, limit: 10_000, ..Default::default() };
                return Ok(client.send(region, &range.start, request).await?.kvs);
            }
            let request = kv::ScanRequest { start_key, end_key, version, limit: 10_000, ..Default::default() };
            let response = client.send(region, &range.start, request).await?;
            match response.error.iter().chain(response.pairs.iter().filter_map(|pair| pair.error.as_deref())).next() {
                Some(kv::KeyError { locked: Some(lock), .. }) => {
                    locked.set(Some(lock.key.clone()));
                    Ok(Vec::new())
                }
                Some(error) => Err(Failure::Permanent(format!("{error:?}"))),
                None => Ok(response.pairs),
            }
        };
        while let Some(pairs) = walk.next(&scan).await? {
            all.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
        }
    }
    Ok(all)
}
