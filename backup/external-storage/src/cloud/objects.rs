//! The requests that `object_store` makes in the same way for S3 and Azure.

use std::ops::Range;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};
use object_store::path::Path;
use object_store::{Attribute, Attributes, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, PutOptions};

use super::{Head, MARK};
use crate::backend::{CHUNK_BYTES, Entry, Source};
use crate::threads::block_on;
use crate::{Error, Result};

/// Some servers answer a range at the very end with no bytes instead of 416. The errors for that have no public type.
const EMPTY_RANGE_MARKS: [&str; 2] = ["Wanted range starting at", "value for CONTENT_RANGE"];

pub(crate) fn path(key: &str) -> Result<Path> {
    Path::parse(key).map_err(Error::invalid)
}

/// Returns the attributes of a new object.
pub(crate) fn attributes(storage_class: &str, mark: &str) -> Attributes {
    let mut attributes = Attributes::new();
    attributes.insert(Attribute::Metadata(MARK.into()), mark.to_owned().into());
    if !storage_class.is_empty() {
        attributes.insert(Attribute::StorageClass, storage_class.to_owned().into());
    }
    attributes
}

pub(crate) fn put(
    store: &dyn ObjectStore,
    key: &str,
    data: Bytes,
    attributes: Attributes,
    may_replace: bool,
) -> Result<bool> {
    let mode = if may_replace { PutMode::Overwrite } else { PutMode::Create };
    match block_on(store.put_opts(&path(key)?, data.into(), PutOptions { mode, attributes, ..PutOptions::default() })) {
        Err(object_store::Error::AlreadyExists { .. }) if !may_replace => Ok(false),
        put => Ok(put.map(|_| true)?),
    }
}

pub(crate) fn head(store: &dyn ObjectStore, key: &str) -> Result<Head> {
    let object = block_on(store.get_opts(&path(key)?, GetOptions { head: true, ..GetOptions::default() }))?;
    let mark = object.attributes.get(&Attribute::Metadata(MARK.into())).map(|mark| mark.to_string());
    Ok(Head { size: object.meta.size, mark })
}

pub(crate) fn open(store: &dyn ObjectStore, key: &str) -> Result<(u64, Source<Bytes>)> {
    let object = block_on(store.get(&path(key)?))?;
    Ok((object.meta.size, chunks(object.into_stream().map(|piece| Ok(piece?)))))
}

pub(crate) fn read_range(store: &dyn ObjectStore, key: &str, range: Range<u64>) -> Result<Bytes> {
    block_on(store.get_range(&path(key)?, range)).map_err(|error| match error {
        error if EMPTY_RANGE_MARKS.iter().any(|mark| error.to_string().contains(mark)) => Error::invalid(error),
        error => error.into(),
    })
}

pub(crate) fn list(store: &dyn ObjectStore, directory: &str, after: Option<&str>) -> Result<Source<Entry>> {
    let mut objects = match after {
        None => store.list(Some(&path(directory)?)),
        Some(after) => store.list_with_offset(Some(&path(directory)?), &path(after)?),
    };
    Ok(Box::new(std::iter::from_fn(move || {
        let entry = block_on(objects.next())?.map(|object| Entry { name: object.location.into(), size: object.size });
        Some(entry.map_err(Error::from))
    })))
}

/// Joins the pieces in which the network delivers a body.
pub(crate) fn chunks(body: impl Stream<Item = Result<Bytes>> + Send + 'static) -> Source<Bytes> {
    let mut body = body.fuse().boxed();
    Box::new(std::iter::from_fn(move || block_on(next_chunk(&mut body)).transpose()))
}

async fn next_chunk(body: &mut BoxStream<'static, Result<Bytes>>) -> Result<Option<Bytes>> {
    let mut chunk = Vec::new();
    while chunk.len() < CHUNK_BYTES
        && let Some(piece) = body.next().await
    {
        chunk.extend_from_slice(&piece?);
    }
    Ok((!chunk.is_empty()).then(|| chunk.into()))
}
