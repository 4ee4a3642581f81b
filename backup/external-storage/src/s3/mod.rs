//! Storage under a prefix of an S3 bucket.

mod assume_role;
mod http;
mod profile;
mod retry;
mod service;
mod settings;
mod upload;

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt as _};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, ClientOptions, HeaderMap, HeaderValue, ObjectStore, ObjectStoreExt, PutMode, PutOptions,
    PutPayload,
};
use proto::backup::S3;

use self::assume_role::AssumeRole;
use self::http::Connector;
pub(crate) use self::service::Service;
pub(crate) use self::settings::{complete_from_env, process_env, validate};
use self::upload::Upload;
use crate::backend::{Backend, CHUNK_BYTES, Entry, Name, Sink, Source, Span};
use crate::threads::block_on;
use crate::{Error, ErrorKind, Result};

/// The last bucket that uses a role. A restore opens it for each file, and should fetch credentials only once.
static WITH_ROLE: Mutex<Option<(S3, Arc<Bucket>)>> = Mutex::new(None);

/// The clients for one bucket and prefix.
pub(crate) struct Bucket {
    client: AmazonS3,
    /// The client for requests that create an object. It adds the ACL header, which S3 refuses in other requests.
    creator: AmazonS3,
    /// The client that uses `DeleteObjects`.
    deleter: AmazonS3,
    attributes: Attributes,
    prefix: Path,
}

impl Bucket {
    /// Makes no request.
    pub(crate) fn open(mut s3: S3) -> Result<Arc<Bucket>> {
        complete_endpoint(&mut s3, &process_env)?;
        complete(&mut s3)?;
        if !s3.access_key.is_empty() && s3.role_arn.is_empty() {
            return Bucket::new(&s3);
        }
        match &mut *WITH_ROLE.lock().unwrap_or_else(PoisonError::into_inner) {
            Some((settings, bucket)) if *settings == s3 => Ok(bucket.clone()),
            last => Bucket::new(&s3).inspect(|bucket| *last = Some((s3, bucket.clone()))),
        }
    }

    fn new(s3: &S3) -> Result<Arc<Bucket>> {
        let builder = settings::builder(s3, &process_env)?;
        let mut client = builder.clone().build()?;
        if !s3.role_arn.is_empty() {
            let sts = settings::role_endpoint(s3, &process_env)?;
            let role = AssumeRole::new(s3, Connector::new(&sts)?.transport(), sts, client.credentials().clone());
            client = builder.clone().with_credentials(Arc::new(role)).build()?;
        }
        let mut headers = HeaderMap::new();
        if !s3.acl.is_empty() {
            headers.insert("x-amz-acl", HeaderValue::from_str(&s3.acl).map_err(Error::invalid)?);
        }
        let options = ClientOptions::new().with_default_headers(headers);
        let builder = builder.with_credentials(client.credentials().clone());
        let deleter = builder.clone().with_disable_bulk_delete(false).build()?;
        let creator = builder.with_client_options(options).build()?;
        let mut attributes = Attributes::new();
        if !s3.storage_class.is_empty() {
            attributes.insert(Attribute::StorageClass, s3.storage_class.clone().into());
        }
        let prefix = Path::parse(&s3.prefix).map_err(Error::invalid)?;
        Ok(Arc::new(Bucket { client, creator, deleter, attributes, prefix }))
    }

    fn path(&self, name: &Name) -> Result<Path> {
        Path::parse(format!("{}/{}", self.prefix, name.as_str())).map_err(Error::invalid)
    }

    fn put(&self, path: &Path, payload: PutPayload, mode: PutMode) -> object_store::Result<()> {
        let options = PutOptions { mode, attributes: self.attributes.clone(), ..PutOptions::default() };
        block_on(self.creator.put_opts(path, payload, options)).map(drop)
    }
}

impl Backend for Arc<Bucket> {
    fn create(&self, name: &Name) -> Result<Box<dyn Sink>> {
        Ok(Box::new(Upload::new(self.clone(), self.path(name)?)))
    }

    fn put_if_absent(&self, name: &Name, data: Bytes) -> Result<bool> {
        // Some compatible servers ignore the condition of a put.
        match self.size(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => return found.map(|_| false),
        }
        match self.put(&self.path(name)?, data.into(), PutMode::Create) {
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            put => Ok(put.map(|()| true)?),
        }
    }

    fn open(&self, name: &Name) -> Result<(u64, Source<Bytes>)> {
        let object = block_on(self.client.get(&self.path(name)?))?;
        let size = object.meta.size;
        let mut body = object.into_stream().fuse().boxed();
        Ok((size, Box::new(std::iter::from_fn(move || block_on(next_chunk(&mut body)).transpose()))))
    }

    fn read_range(&self, name: &Name, range: Range<u64>) -> Result<Bytes> {
        Ok(block_on(self.client.get_range(&self.path(name)?, range))?)
    }

    fn size(&self, name: &Name) -> Result<u64> {
        Ok(block_on(self.client.head(&self.path(name)?))?.size)
    }

    fn list(&self, span: &Span) -> Result<Source<Entry>> {
        let (prefix, span) = (format!("{}/", self.prefix), span.clone());
        let below = |rest: &str| Path::parse(format!("{prefix}{}{rest}", span.directory)).map_err(Error::invalid);
        let mut objects = match span.after.as_str() {
            "" => self.client.list(Some(&below("")?)),
            after => self.client.list_with_offset(Some(&below("")?), &below(after)?),
        };
        Ok(Box::new(std::iter::from_fn(move || {
            let entry = block_on(objects.next())?.map(|object| {
                let key = object.location.as_ref();
                Entry { name: key.strip_prefix(&prefix).unwrap_or(key).into(), size: object.size }
            });
            Some(entry.map_err(Error::from))
                .filter(|entry| !entry.as_ref().is_ok_and(|entry| span.ends_before(&entry.name)))
        })))
    }

    fn delete(&self, name: &Name) -> Result<()> {
        Ok(block_on(self.client.delete(&self.path(name)?))?)
    }

    /// Servers that lack the call refuse it in many ways. Any other cause recurs in the single deletes.
    fn delete_batch(&self, names: &[Name]) -> Result<bool> {
        let paths = names.iter().map(|name| self.path(name)).collect::<Result<Vec<_>>>()?;
        Ok(block_on(self.deleter.delete_stream(stream::iter(paths).map(Ok).boxed()).try_collect::<Vec<_>>()).is_ok())
    }

    fn forget_credentials(&self) {
        WITH_ROLE.lock().unwrap_or_else(PoisonError::into_inner).take_if(|(_, bucket)| Arc::ptr_eq(bucket, self));
    }
}

/// Fills in a missing endpoint from the environment or the profile, in the order of AWS's tools.
pub(crate) fn complete_endpoint(s3: &mut S3, env: settings::Env<'_>) -> Result<()> {
    let is_ignored = env("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if s3.endpoint.is_empty() && !is_ignored {
        let variable = env("AWS_ENDPOINT_URL_S3").or_else(|| env("AWS_ENDPOINT_URL"));
        s3.endpoint = variable.map_or_else(|| profile::endpoint(s3, env), Ok)?;
    }
    Ok(())
}

/// Fills in what `s3` lacks from the environment and the profile, and checks the result.
fn complete(s3: &mut S3) -> Result<()> {
    complete_from_env(s3, &process_env);
    validate(s3)?;
    if settings::uses_profile(s3, &process_env) {
        profile::complete(s3, &process_env)?;
        validate(s3)?;
    }
    Ok(())
}

/// Joins the pieces in which the network delivers a body.
async fn next_chunk(body: &mut BoxStream<'static, object_store::Result<Bytes>>) -> Result<Option<Bytes>> {
    let mut chunk = Vec::new();
    while chunk.len() < CHUNK_BYTES
        && let Some(piece) = body.next().await
    {
        chunk.extend_from_slice(&piece?);
    }
    Ok((!chunk.is_empty()).then(|| chunk.into()))
}
