//! Storage URLs, in the syntax of BR.
//!
//! A URL may hold keys, so errors never quote it.

use percent_encoding::percent_decode_str;
use proto::backup::storage_backend::Backend;
use proto::backup::{Local, Noop, S3, StorageBackend};

use crate::{Error, Result};

const SUPPORTED: &str = "use a directory, local:///path, s3://bucket/prefix or noop://";

const S3_PARAMETERS: &str = "endpoint, region, access-key, secret-access-key, session-token, force-path-style, \
                             provider, storage-class, acl, sse, sse-kms-key-id and object-lock-enabled";

/// Parses a path, `local:///path`, `file:///path`, `s3://bucket/prefix?key=value&…` or `noop://`. A relative path is
/// resolved against the working directory. In a query, `+` stands for itself.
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
            ("noop", _) => Backend::Noop(Noop {}),
            _ => return Err(Error::invalid(format!("this {scheme} URL is not supported; {SUPPORTED}"))),
        },
    };
    Ok(StorageBackend { backend: Some(backend) })
}

/// Completes an S3 backend from this process's environment, so that the stores receive the client's credentials.
///
/// Without keys or a profile, it gets `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`.
/// Unless it has a region, that comes from `AWS_REGION` or `AWS_DEFAULT_REGION`.
pub fn add_env_credentials(backend: &mut StorageBackend) {
    if let Some(Backend::S3(s3)) = &mut backend.backend {
        // Opening the storage reports the same error.
        drop(crate::s3::complete_endpoint(s3, &crate::s3::process_env));
        crate::s3::complete_from_env(s3, &crate::s3::process_env);
    }
}

/// Returns the URL of a storage without secrets.
pub fn public_url(backend: &StorageBackend) -> String {
    backend.backend.as_ref().map(display).unwrap_or_default()
}

/// Returns the URL of `backend` without its parameters, which may be secret.
pub(crate) fn display(backend: &Backend) -> String {
    match backend {
        Backend::Local(local) => format!("local://{}", local.path.trim_end_matches('/')),
        Backend::S3(s3) => format!("s3://{}/{}", s3.bucket, s3.prefix).trim_end_matches('/').into(),
        Backend::Noop(_) => "noop://".into(),
        Backend::Gcs(_) => "Google Cloud Storage".into(),
        Backend::AzureBlobStorage(_) => "Azure Blob Storage".into(),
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

/// Parses what follows `s3://`.
fn s3(url: &str) -> Result<S3> {
    let (location, query) = url.split_once('?').unwrap_or((url, ""));
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    if location.contains('&') {
        return Err(Error::invalid("the parameters of an S3 URL must follow a `?`; write `&` in a prefix as %26"));
    }
    let prefix = decode(prefix)?.trim_matches('/').into();
    let mut s3 = S3 { bucket: bucket.into(), prefix, force_path_style: true, ..S3::default() };
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        set_parameter(&mut s3, &key.to_ascii_lowercase().replace('_', "-"), decode(value)?)?;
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
        _ => return Err(Error::invalid(format!("the S3 URL has an unknown parameter; it may have {S3_PARAMETERS}"))),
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
