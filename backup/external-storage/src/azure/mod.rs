//! A container of Azure Blob Storage.
//!
//! `object_store` builds the requests, and the transport signs each attempt. It can thus add the encryption scope, for
//! which `object_store` has no setting, and replace a refused token. No error of `object_store` sees a signature.

pub(crate) mod identity;
pub(crate) mod settings;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use object_store::azure::{AzureAuthorizer, AzureCredential, MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::client::HttpRequest;
use object_store::{MultipartUpload, ObjectStore as _, PutMultipartOptions, StaticCredentialProvider};
use proto::backup::AzureBlobStorage;
use reqwest::Method;
use reqwest::header::HeaderValue;
use url::Url;

use self::settings::Credentials;
use crate::backend::{Entry, Source};
use crate::cloud::http::{Connector, Sharing};
use crate::cloud::rest::{self, Backoff};
use crate::cloud::retry::{Transport, WHILE_BUSY};
use crate::cloud::settings::{join, process_env};
use crate::cloud::tokens::Tokens;
use crate::cloud::{Bucket, Head, Parts, objects};
use crate::threads::block_on;
use crate::{Error, Result};

/// The client for one container.
pub(crate) struct Client {
    store: MicrosoftAzure,
    transport: Transport,
    container: Url,
    access_tier: String,
}

impl Client {
    /// Makes no request.
    pub(crate) fn open(azure: &AzureBlobStorage) -> Result<Arc<Client>> {
        let mut azure = azure.clone();
        settings::complete_from_env(&mut azure, &process_env);
        settings::validate(&azure)?;
        let (credentials, endpoint) = (settings::credentials(&azure, &process_env)?, settings::endpoint(&azure)?);
        let transport = signing(Connector::new(&endpoint)?.transport(), &azure, credentials)?;
        let mut builder = MicrosoftAzureBuilder::new()
            .with_account(&azure.account_name)
            .with_container_name(&azure.bucket)
            .with_endpoint(endpoint.to_string())
            // Without credentials, the builder would select the machine's identity.
            .with_credentials(Arc::new(StaticCredentialProvider::new(no_credential())))
            .with_skip_signature(true)
            .with_http_connector(Connector::from(transport.clone()))
            .with_retry(WHILE_BUSY);
        if let Some(key) = &azure.encryption_key {
            builder = builder.with_encryption_key(&key.encryption_key);
        }
        // `br` takes the tiers in lower case too.
        let mut access_tier = azure.storage_class;
        if let Some(initial) = access_tier.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        let container = join(&endpoint, [azure.bucket.as_str()]);
        Ok(Arc::new(Client { store: builder.build()?, transport, container, access_tier }))
    }
}

/// Signing with it adds only the date and the API's version. The transport then replaces the token.
fn no_credential() -> AzureCredential {
    AzureCredential::BearerToken(String::new())
}

fn signing(transport: Transport, azure: &AzureBlobStorage, credentials: Credentials) -> Result<Transport> {
    let (transport, credential) = match credentials {
        Credentials::Fixed(credential) => (transport, credential),
        Credentials::Tokens(grant) => (transport.with_tokens(Tokens::of(grant, Sharing::Shared)), no_credential()),
    };
    let (account, scope) = (azure.account_name.clone(), HeaderValue::from_str(&azure.encryption_scope));
    let scope = scope.map_err(Error::invalid)?;
    Ok(transport.with_signer(Arc::new(move |request: &mut HttpRequest| {
        if request.method() == Method::PUT && !scope.is_empty() {
            request.headers_mut().insert("x-ms-encryption-scope", scope.clone());
        }
        Ok(AzureAuthorizer::new(&credential, &account).try_authorize(request)?)
    })))
}

impl Bucket for Client {
    fn put(&self, key: &str, data: Bytes, mark: &str, may_replace: bool) -> Result<bool> {
        objects::put(&self.store, key, data, objects::attributes(&self.access_tier, mark), may_replace)
    }

    fn start_upload(&self, key: &str, mark: &str) -> Result<Box<dyn Parts>> {
        let options =
            PutMultipartOptions { attributes: objects::attributes(&self.access_tier, mark), ..Default::default() };
        Ok(Box::new(Blocks(block_on(self.store.put_multipart_opts(&objects::path(key)?, options))?)))
    }

    fn head(&self, key: &str) -> Result<Head> {
        objects::head(&self.store, key)
    }

    fn open(&self, key: &str) -> Result<(u64, Source<Bytes>)> {
        objects::open(&self.store, key)
    }

    fn read_range(&self, key: &str, range: Range<u64>) -> Result<Bytes> {
        objects::read_range(&self.store, key, range)
    }

    fn list(&self, directory: &str, after: Option<&str>) -> Result<Source<Entry>> {
        objects::list(&self.store, directory, after)
    }

    /// `object_store` deletes only in batches, which not every kind of account and signature allows.
    fn delete(&self, key: &str) -> Result<()> {
        let request = rest::request(Method::DELETE, &join(&self.container, key.split('/')), &[], Bytes::new())?;
        block_on(rest::exchange(&self.transport, &request, Backoff::LONG))?.success().map(drop)
    }
}

/// Azure has no call that aborts an upload. It discards the blocks after a week.
struct Blocks(Box<dyn MultipartUpload>);

impl Parts for Blocks {
    fn put(&mut self, part: Bytes) -> Result<()> {
        Ok(block_on(self.0.put_part(part.into()))?)
    }

    fn complete(&mut self, last: Bytes) -> Result<()> {
        self.put(last)?;
        Ok(block_on(self.0.complete()).map(drop)?)
    }
}
