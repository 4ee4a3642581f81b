//! Storage URLs, in the syntax of BR.
//!
//! A URL may hold keys, so errors never quote it.

use percent_encoding::percent_decode_str;
use proto::backup::storage_backend::Backend;
use proto::backup::{AzureBlobStorage, Gcs, Local, Noop, S3, StorageBackend};

use crate::cloud::settings::{process_env, read_file};
use crate::{Error, Result, azure, gcs};

const SUPPORTED: &str =
    "use a directory, local:///path, s3://bucket/prefix, gcs://bucket/prefix, azure://container/prefix or noop://";

const S3_PARAMETERS: &str = "endpoint, region, access-key, secret-access-key, session-token, force-path-style, \
                             provider, storage-class, acl, sse, sse-kms-key-id and object-lock-enabled";

const GCS_PARAMETERS: &str = "endpoint, storage-class, predefined-acl and credentials-file";

const AZURE_PARAMETERS: &str =
    "endpoint, account-name, account-key, sas-token, access-tier, encryption-scope and encryption-key";

/// Parses a path, `local:///path`, `file:///path`, `noop://` or `SCHEME://bucket/prefix?key=value&…` with the scheme
/// `s3`, `gcs`, `gs`, `azure` or `azblob`. A relative path is resolved against the working directory, and a
/// `credentials-file` is read. In a query, `+` stands for itself.
///
/// # Errors
/// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) for another scheme, or an unknown or malformed parameter.
pub fn parse_url(url: &str) -> Result<StorageBackend> {
    let is_scheme = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let backend = match url.split_once(':').filter(|(scheme, _)| is_scheme(scheme)) {
        None if url.is_empty() => return Err(Error::invalid(format!("the storage URL is empty; {SUPPORTED}"))),
        None => local(url)?,
        Some((scheme, rest)) => match (scheme.to_ascii_lowercase().as_str(), rest.strip_prefix("//")) {
            ("local" | "file", Some(path)) if path.starts_with('/') && !path.contains('?') => local(&decode(path)?)?,
            ("s3", Some(rest)) => Backend::S3(s3(rest)?),
            ("gcs" | "gs", Some(rest)) => Backend::Gcs(gcs(rest)?),
            ("azure" | "azblob", Some(rest)) => Backend::AzureBlobStorage(azure(rest)?),
            ("noop", _) => Backend::Noop(Noop {}),
            _ => return Err(Error::invalid(format!("this {scheme} URL is not supported; {SUPPORTED}"))),
        },
    };
    Ok(StorageBackend { backend: Some(backend) })
}

/// Completes a backend from this process's environment, so that the stores receive the client's credentials.
///
/// Only keys are sent. For a role or an identity, each store uses its own.
pub fn add_env_credentials(backend: &mut StorageBackend) {
    // Opening the storage reports the errors that occur here.
    match &mut backend.backend {
        Some(Backend::S3(s3)) => {
            drop(crate::s3::complete_endpoint(s3, &process_env));
            crate::s3::complete_from_env(s3, &process_env);
        }
        Some(Backend::Gcs(gcs)) if gcs.credentials_blob.is_empty() => {
            gcs.credentials_blob = gcs::credentials::transferable(&process_env).unwrap_or_default();
        }
        Some(Backend::AzureBlobStorage(azure)) => {
            azure::settings::complete_from_env(azure, &process_env);
            let from_env =
                || process_env("AZURE_ENCRYPTION_KEY").map(|key| azure::settings::customer_key(key.as_bytes()));
            azure.encryption_key = azure.encryption_key.take().or_else(from_env);
        }
        _ => {}
    }
}

/// Returns the URL of a storage without secrets.
pub fn public_url(backend: &StorageBackend) -> String {
    backend.backend.as_ref().map(display).unwrap_or_default()
}

/// Returns the URL of `backend` without its parameters, which may be secret.
pub(crate) fn display(backend: &Backend) -> String {
    let url =
        |scheme: &str, bucket: &str, prefix: &str| format!("{scheme}://{bucket}/{prefix}").trim_end_matches('/').into();
    match backend {
        Backend::Local(local) => format!("local://{}", local.path.trim_end_matches('/')),
        Backend::S3(s3) => url("s3", &s3.bucket, &s3.prefix),
        Backend::Noop(_) => "noop://".into(),
        Backend::Gcs(gcs) => url("gcs", &gcs.bucket, &gcs.prefix),
        Backend::AzureBlobStorage(azure) => url("azure", &azure.bucket, &azure.prefix),
        Backend::Hdfs(_) => "HDFS".into(),
        Backend::CloudDynamic(_) => "a dynamic cloud provider".into(),
    }
}

/// The error for a kind of storage that is not implemented.
pub(crate) fn unsupported() -> Error {
    Error::invalid(format!("this kind of storage is not supported; {SUPPORTED}"))
}

fn local(path: &str) -> Result<Backend> {
    let path = std::path::absolute(path)?.into_os_string().into_string();
    Ok(Backend::Local(Local { path: path.map_err(|_| Error::invalid("the storage directory is not UTF-8"))? }))
}

/// What follows the scheme in the URL of a bucket.
struct Parts {
    bucket: String,
    prefix: String,
    /// The names are in lower case, with `-` between words.
    parameters: Vec<(String, String)>,
}

fn split(url: &str) -> Result<Parts> {
    let (location, query) = url.split_once('?').unwrap_or((url, ""));
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    if location.contains('&') {
        return Err(Error::invalid("the parameters of a storage URL must follow a `?`; write `&` in a prefix as %26"));
    }
    let parameter = |text: &str| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        Ok((key.to_ascii_lowercase().replace('_', "-"), decode(value)?))
    };
    let parameters = query.split('&').filter(|text| !text.is_empty()).map(parameter).collect::<Result<_>>()?;
    Ok(Parts { bucket: bucket.into(), prefix: decode(prefix)?.trim_matches('/').into(), parameters })
}

fn unknown_parameter(provider: &str, known: &str) -> Error {
    Error::invalid(format!("the {provider} URL has an unknown parameter; it may have {known}"))
}

fn gcs(url: &str) -> Result<Gcs> {
    let Parts { bucket, prefix, parameters } = split(url)?;
    let mut gcs = Gcs { bucket, prefix, ..Gcs::default() };
    for (key, value) in parameters {
        match key.as_str() {
            "endpoint" => gcs.endpoint = value,
            "storage-class" => gcs.storage_class = value,
            "predefined-acl" => gcs.predefined_acl = value,
            "credentials-file" => {
                gcs.credentials_blob = read_file(&key, &value)?;
                gcs::credentials::parse(&gcs.credentials_blob)?;
            }
            _ => return Err(unknown_parameter("GCS", GCS_PARAMETERS)),
        }
    }
    gcs::validate(&gcs).map(|_| gcs)
}

fn azure(url: &str) -> Result<AzureBlobStorage> {
    let Parts { bucket, prefix, parameters } = split(url)?;
    let mut azure = AzureBlobStorage { bucket, prefix, ..AzureBlobStorage::default() };
    for (key, value) in parameters {
        match key.as_str() {
            "endpoint" => azure.endpoint = value,
            "account-name" => azure.account_name = value,
            "account-key" => azure.shared_key = value,
            "sas-token" => azure.access_sig = value,
            "access-tier" => azure.storage_class = value,
            "encryption-scope" => azure.encryption_scope = value,
            "encryption-key" => azure.encryption_key = Some(azure::settings::customer_key(value.as_bytes())),
            _ => return Err(unknown_parameter("Azure", &format!("{AZURE_PARAMETERS}. Write `&` in a value as %26"))),
        }
    }
    azure::settings::validate(&azure).map(|()| azure)
}

fn s3(url: &str) -> Result<S3> {
    let Parts { bucket, prefix, parameters } = split(url)?;
    let mut s3 = S3 { bucket, prefix, force_path_style: true, ..S3::default() };
    for (key, value) in parameters {
        set_parameter(&mut s3, &key, value)?;
    }
    // These providers serve only virtual-hosted requests.
    s3.force_path_style &= !matches!(s3.provider.as_str(), "alibaba" | "netease");
    crate::s3::validate(&s3)?;
    Ok(s3)
}

fn set_parameter(s3: &mut S3, key: &str, value: String) -> Result<()> {
    match key {
        "endpoint" => s3.endpoint = value.trim_end_matches('/').into(),
        "region" => s3.region = value,
        "access-key" => s3.access_key = value,
        "secret-access-key" => s3.secret_access_key = value,
        "session-token" => s3.session_token = value,
        "provider" => s3.provider = value,
        "storage-class" => s3.storage_class = value,
        "acl" => s3.acl = value,
        "sse" => s3.sse = value,
        "sse-kms-key-id" => s3.sse_kms_key_id = value,
        "role-arn" => s3.role_arn = value,
        "external-id" => s3.external_id = value,
        "profile" => s3.profile = value,
        "force-path-style" => s3.force_path_style = boolean(key, &value)?,
        "object-lock-enabled" => s3.object_lock_enabled = boolean(key, &value)?,
        "use-accelerate-endpoint" if !boolean(key, &value)? => {}
        "use-accelerate-endpoint" => {
            let remedy = "set endpoint=https://s3-accelerate.amazonaws.com and force-path-style=false";
            return Err(Error::invalid(format!("{key} is not supported; {remedy}")));
        }
        _ => return Err(unknown_parameter("S3", S3_PARAMETERS)),
    }
    Ok(())
}

fn boolean(key: &str, value: &str) -> Result<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(Error::invalid(format!("{key} must be true or false"))),
    }
}

fn decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| Error::invalid("the storage URL has percent escapes that are not UTF-8"))
}
