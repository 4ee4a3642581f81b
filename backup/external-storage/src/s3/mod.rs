//! A bucket of S3.

mod assume_role;
mod profile;
mod service;
mod settings;
mod upload;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::multipart::MultipartStore as _;
use object_store::{ClientOptions, HeaderMap, HeaderValue, ObjectStore as _, ObjectStoreExt as _, PutMultipartOptions};
use proto::backup::S3;

use self::assume_role::AssumeRole;
pub(crate) use self::service::Service;
pub(crate) use self::settings::{complete_from_env, validate};
use self::upload::Multipart;
use crate::backend::{Entry, Source};
use crate::cloud::http::{Connector, error_code};
use crate::cloud::settings::{Env, process_env};
use crate::cloud::{Bucket, Head, Parts, objects};
use crate::threads::block_on;
use crate::{Error, Result};

/// The last bucket that uses a role. A restore opens it for each file, and should fetch credentials only once.
static WITH_ROLE: Mutex<Option<(S3, Arc<Client>)>> = Mutex::new(None);

/// The clients for one bucket.
pub(crate) struct Client {
    client: AmazonS3,
    /// Without and with checksums. Object Lock requires them, and not every compatible server knows them.
    writers: [Writer; 2],
    sends_checksums: AtomicBool,
    /// The client that uses `DeleteObjects`.
    deleter: AmazonS3,
    storage_class: String,
}

struct Writer {
    /// The client for requests that create an object. It adds the ACL header, which S3 refuses in other requests.
    creator: AmazonS3,
    parts: AmazonS3,
}

impl Client {
    /// Makes no request.
    pub(crate) fn open(mut s3: S3) -> Result<Arc<Client>> {
        complete_endpoint(&mut s3, &process_env)?;
        complete(&mut s3)?;
        if !s3.access_key.is_empty() && s3.role_arn.is_empty() {
            return Client::new(&s3);
        }
        match &mut *WITH_ROLE.lock().unwrap_or_else(PoisonError::into_inner) {
            Some((settings, bucket)) if *settings == s3 => Ok(bucket.clone()),
            last => Client::new(&s3).inspect(|bucket| *last = Some((s3, bucket.clone()))),
        }
    }

    fn new(s3: &S3) -> Result<Arc<Client>> {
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
        let writer = |builder: AmazonS3Builder| -> Result<Writer> {
            Ok(Writer {
                parts: builder.clone().build()?,
                creator: builder.with_client_options(options.clone()).build()?,
            })
        };
        let writers = [writer(builder.clone())?, writer(builder.with_checksum_algorithm(Checksum::SHA256))?];
        let (sends_checksums, storage_class) = (s3.object_lock_enabled.into(), s3.storage_class.clone());
        Ok(Arc::new(Client { client, writers, sends_checksums, deleter, storage_class }))
    }

    fn writer(&self) -> &Writer {
        &self.writers[usize::from(self.sends_checksums.load(Ordering::Relaxed))]
    }
}

impl Bucket for Client {
    fn put(&self, key: &str, data: Bytes, mark: &str, may_replace: bool) -> Result<bool> {
        objects::put(&self.writer().creator, key, data, objects::attributes(&self.storage_class, mark), may_replace)
    }

    fn start_upload(&self, key: &str, mark: &str) -> Result<Box<dyn Parts>> {
        let (path, attributes) = (objects::path(key)?, objects::attributes(&self.storage_class, mark));
        let options = PutMultipartOptions { attributes, ..Default::default() };
        let Writer { creator, parts } = self.writer();
        let id = block_on(creator.create_multipart_opts(&path, options))?;
        Ok(Box::new(Multipart::new(parts.clone(), path, id)))
    }

    fn head(&self, key: &str) -> Result<Head> {
        objects::head(&self.client, key)
    }

    fn open(&self, key: &str) -> Result<(u64, Source<Bytes>)> {
        objects::open(&self.client, key)
    }

    fn read_range(&self, key: &str, range: Range<u64>) -> Result<Bytes> {
        objects::read_range(&self.client, key, range)
    }

    fn list(&self, directory: &str, after: Option<&str>) -> Result<Source<Entry>> {
        objects::list(&self.client, directory, after)
    }

    fn delete(&self, key: &str) -> Result<()> {
        Ok(block_on(self.client.delete(&objects::path(key)?))?)
    }

    /// Servers that lack the call refuse it in many ways. Any other cause recurs in the single deletes.
    fn delete_batch(&self, keys: &[String]) -> Result<bool> {
        let paths = keys.iter().map(|key| objects::path(key)).collect::<Result<Vec<_>>>()?;
        Ok(block_on(self.deleter.delete_stream(stream::iter(paths).map(Ok).boxed()).try_collect::<Vec<_>>()).is_ok())
    }

    /// A bucket with a default retention refuses a write without a checksum with this code.
    fn adapt_to(&self, refusal: &Error) -> bool {
        let may_lack_checksum = error_code(&refusal.to_string()) == Some("InvalidRequest");
        self.sends_checksums.fetch_or(may_lack_checksum, Ordering::Relaxed);
        may_lack_checksum
    }

    fn forget_credentials(&self) {
        WITH_ROLE.lock().unwrap_or_else(PoisonError::into_inner).take_if(|(_, last)| std::ptr::eq(&**last, self));
    }
}

/// Fills in a missing endpoint from the environment or the profile, in the order of AWS's tools.
pub(crate) fn complete_endpoint(s3: &mut S3, env: Env<'_>) -> Result<()> {
    let is_ignored = env("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if s3.endpoint.is_empty() && !is_ignored {
        let variable = env("AWS_ENDPOINT_URL_S3").or_else(|| env("AWS_ENDPOINT_URL"));
        s3.endpoint = variable.map_or_else(|| profile::endpoint(s3, env), Ok)?;
    }
    Ok(())
}

/// Fills in what `s3` lacks from the environment and the profile, and checks the result.
fn complete(s3: &mut S3) -> Result<()> {
    let has_keys = !s3.access_key.is_empty();
    complete_from_env(s3, &process_env);
    validate(s3)?;
    if settings::uses_profile(s3, &process_env) {
        profile::complete(s3, &process_env)?;
        validate(s3)?;
    }
    if has_keys { Ok(()) } else { settings::check_recipient(s3, &process_env) }
}
