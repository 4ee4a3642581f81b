//! Checks the S3 settings of a request, and turns them into the configuration of a client.

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use proto::backup::S3;
use url::{Host, Url};

use crate::cloud::http::Connector;
use crate::cloud::recipients;
use crate::cloud::retry::WHILE_BUSY;
use crate::cloud::settings::{Env, check, is_label, is_under, server_url};
use crate::{Error, ErrorKind, Result};

const DEFAULT_REGION: &str = "us-east-1";

const STS_VARIABLE: &str = "AWS_ENDPOINT_URL_STS";

/// The variables with which Kubernetes and ECS give a process its role. A group counts if all are set.
const ROLE_VARIABLES: [&[&str]; 3] = [
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
];

/// Fills in the keys and region that `s3` lacks.
pub(crate) fn complete_from_env(s3: &mut S3, env: Env<'_>) {
    if s3.access_key.is_empty()
        && s3.profile.is_empty()
        && s3.secret_access_key.is_empty()
        && let (Some(key), Some(secret)) = (env("AWS_ACCESS_KEY_ID"), env("AWS_SECRET_ACCESS_KEY"))
    {
        (s3.access_key, s3.secret_access_key) = (key, secret);
        s3.session_token = env("AWS_SESSION_TOKEN").unwrap_or_default();
    }
    if s3.region.is_empty() {
        s3.region = env("AWS_REGION").or_else(|| env("AWS_DEFAULT_REGION")).unwrap_or_default();
    }
}

/// Refuses settings that are malformed or not supported. Errors quote no value, since any may be a misplaced secret.
pub(crate) fn validate(s3: &S3) -> Result<()> {
    let is_header = |text: &&String| text.bytes().all(|byte| byte.is_ascii_graphic());
    let headers = [&s3.access_key, &s3.session_token, &s3.storage_class, &s3.acl, &s3.sse_kms_key_id];
    let has_keys = !s3.access_key.is_empty();
    let rules = [
        (s3.bucket.starts_with(char::is_alphanumeric), "the S3 bucket name is missing or malformed"),
        (is_label(&s3.bucket), "an S3 bucket name may have only letters, digits, `-`, `_` and `.`"),
        (is_label(&s3.region), "an S3 region may have only letters, digits, `-`, `_` and `.`"),
        (headers.iter().all(is_header), "an S3 key, token, storage class or ACL has a space or is not ASCII"),
        (has_keys != s3.secret_access_key.is_empty(), "access-key and secret-access-key must be given together"),
        (has_keys || s3.session_token.is_empty(), "session-token needs access-key and secret-access-key"),
        (
            matches!(s3.sse.as_str(), "" | "AES256" | "aws:kms" | "aws:kms:dsse"),
            "sse must be AES256, aws:kms or aws:kms:dsse",
        ),
        (s3.sse_kms_key_id.is_empty() || s3.sse.starts_with("aws:kms"), "sse-kms-key-id needs sse=aws:kms"),
        (s3.external_id.is_empty() || !s3.role_arn.is_empty(), "external-id needs role-arn"),
        (s3.provider != "ks3-sdk", "the KS3 protocol is not supported; use an s3:// URL with an endpoint"),
    ];
    check(rules)?;
    endpoint(s3).map(drop)
}

/// Returns the configuration of a client for valid settings.
pub(super) fn builder(s3: &S3, env: Env<'_>) -> Result<AmazonS3Builder> {
    let endpoint = endpoint(s3)?;
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&s3.bucket)
        .with_region(region(s3))
        .with_endpoint(endpoint.as_str().trim_end_matches('/'))
        .with_virtual_hosted_style_request(is_virtual_hosted(s3, &endpoint))
        .with_http_connector(Connector::new(&endpoint)?)
        .with_retry(WHILE_BUSY)
        // Not every compatible server has DeleteObjects.
        .with_disable_bulk_delete(true);
    for (key, value) in [("aws_server_side_encryption", &s3.sse), ("aws_sse_kms_key_id", &s3.sse_kms_key_id)] {
        if !value.is_empty() {
            builder = configure(builder, key, value)?;
        }
    }
    if s3.access_key.is_empty() {
        let builder = builder.with_config(AmazonS3ConfigKey::StsEndpoint, sts_endpoint(s3, env)?);
        return with_role(builder, &endpoint, env);
    }
    builder = builder.with_access_key_id(&s3.access_key).with_secret_access_key(&s3.secret_access_key);
    Ok(if s3.session_token.is_empty() { builder } else { builder.with_token(&s3.session_token) })
}

/// Selects the role of the pod or container, or else that of the EC2 instance. Only AWS accepts the latter, so the
/// instance metadata service is not asked for other endpoints.
fn with_role(builder: AmazonS3Builder, endpoint: &Url, env: Env<'_>) -> Result<AmazonS3Builder> {
    let values =
        |names: &[&'static str]| names.iter().map(|name| Some((*name, env(name)?))).collect::<Option<Vec<_>>>();
    if let Some(role) = ROLE_VARIABLES.into_iter().find_map(values) {
        let set = |builder, (name, value): (&str, String)| configure(builder, &name.to_ascii_lowercase(), &value);
        return role.into_iter().try_fold(builder, set);
    }
    let is_disabled = env("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if is_aws(endpoint) && !is_disabled {
        return Ok(builder);
    }
    let remedy = "give access-key and secret-access-key, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
    Err(Error::new(ErrorKind::PermissionDenied, format!("there are no S3 credentials; {remedy}")))
}

/// Returns the STS server of this process. A request cannot choose it, because it receives the pod's token.
fn sts_endpoint(s3: &S3, env: Env<'_>) -> Result<Url> {
    let url = Url::parse(&env(STS_VARIABLE).unwrap_or_else(|| aws_url("sts", s3))).ok();
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| Error::invalid(format!("{STS_VARIABLE} must be an http or https URL")))
}

/// Returns the server for `AssumeRole`. S3 servers other than AWS serve it themselves.
pub(super) fn role_endpoint(s3: &S3, env: Env<'_>) -> Result<Url> {
    let server = endpoint(&S3 { force_path_style: true, ..s3.clone() })?;
    if is_aws(&server) || env(STS_VARIABLE).is_some() { sts_endpoint(s3, env) } else { Ok(server) }
}

/// Returns whether the credentials come from a profile. The default one gives way to the role of a pod or container.
pub(super) fn uses_profile(s3: &S3, env: Env<'_>) -> bool {
    s3.access_key.is_empty() && (!s3.profile.is_empty() || !has_role(env))
}

fn has_role(env: Env<'_>) -> bool {
    ROLE_VARIABLES.iter().any(|names| names.iter().all(|name| env(name).is_some()))
}

/// Fails if completed settings would send a session token of this process to a server that may not receive it. A
/// lasting key is never sent, and its signatures are valid only for the server that gets them.
pub(super) fn check_recipient(s3: &S3, env: Env<'_>) -> Result<()> {
    if s3.endpoint.is_empty() {
        return Ok(());
    }
    let server = server_url("the S3 endpoint", &s3.endpoint)?;
    let has_token = if s3.access_key.is_empty() {
        has_role(env) || is_aws(&server)
    } else {
        !s3.session_token.is_empty() || (!s3.role_arn.is_empty() && (env(STS_VARIABLE).is_some() || is_aws(&server)))
    };
    // Customers of AWS get names under its domain too, for their machines, balancers and gateways.
    let labels = Vec::from_iter(server.domain().unwrap_or_default().split('.'));
    let is_service = labels.iter().any(|label| matches!(label.split('-').next(), Some("s3" | "kms")))
        && !labels.iter().any(|label| matches!(*label, "elb" | "execute-api") || label.starts_with("compute"));
    let is_provider = is_service && is_under(&server, &[".amazonaws.com", ".amazonaws.com.cn"]);
    let of_env = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", STS_VARIABLE].into_iter().filter_map(env);
    let mut named = of_env.chain(super::profile::endpoint(s3, env).ok()).flat_map(|url| Url::parse(&url));
    recipients::check(&server, !has_token || is_provider || named.any(|url| url.origin() == server.origin()))
}

fn is_aws(endpoint: &Url) -> bool {
    endpoint.domain().is_some_and(|host| host.trim_end_matches(".cn").ends_with(".amazonaws.com"))
}

pub(super) fn aws_url(service: &str, s3: &S3) -> String {
    let suffix = if region(s3).starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{}.amazonaws.com{suffix}", region(s3))
}

fn configure(builder: AmazonS3Builder, key: &str, value: &str) -> Result<AmazonS3Builder> {
    Ok(builder.with_config(key.parse::<AmazonS3ConfigKey>()?, value))
}

pub(super) fn region(s3: &S3) -> &str {
    if s3.region.is_empty() { DEFAULT_REGION } else { &s3.region }
}

/// An IP address cannot have the bucket as a subdomain.
fn is_virtual_hosted(s3: &S3, endpoint: &Url) -> bool {
    !s3.force_path_style && matches!(endpoint.host(), Some(Host::Domain(_)))
}

/// Returns the server's URL, which includes the bucket for virtual-hosted requests.
pub(super) fn endpoint(s3: &S3) -> Result<Url> {
    let default = aws_url("s3", s3);
    let mut url = server_url("the S3 endpoint", if s3.endpoint.is_empty() { &default } else { &s3.endpoint })?;
    if is_virtual_hosted(s3, &url) {
        let host = format!("{}.{}", s3.bucket, url.host_str().unwrap_or_default());
        url.set_host(Some(&host)).map_err(|_| Error::invalid("the S3 bucket name cannot be part of a host name"))?;
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(endpoint: &str, region: &str, force_path_style: bool) -> S3 {
        S3 { bucket: "b".into(), endpoint: endpoint.into(), region: region.into(), force_path_style, ..S3::default() }
    }

    fn env_of(names: &[&str]) -> impl Fn(&str) -> Option<String> {
        |name| names.contains(&name).then(|| "true".into())
    }

    #[test]
    fn the_endpoint_follows_the_region_and_the_addressing_style() {
        let cases = [
            (settings("", "", true), "https://s3.us-east-1.amazonaws.com/"),
            (settings("", "cn-north-1", false), "https://b.s3.cn-north-1.amazonaws.com.cn/"),
            (settings("http://s3.test:9000", "", false), "http://b.s3.test:9000/"),
            (settings("http://127.0.0.1:9000", "", false), "http://127.0.0.1:9000/"),
        ];
        for (s3, expected) in cases {
            assert_eq!(endpoint(&s3).map(String::from), Ok(expected.into()));
        }
    }

    #[test]
    fn keys_of_the_request_win_over_the_environment() {
        let env = env_of(&["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"]);
        let explicit = S3 { access_key: "k".into(), secret_access_key: "s".into(), ..S3::default() };
        let (mut with_keys, mut without_keys) = (explicit.clone(), S3::default());
        complete_from_env(&mut with_keys, &env);
        complete_from_env(&mut without_keys, &env);
        assert_eq!(with_keys, explicit);
        assert_eq!([without_keys.access_key, without_keys.secret_access_key, without_keys.session_token], ["true"; 3]);
    }

    /// Builds no client, so nothing is contacted.
    #[test]
    fn the_instance_role_is_used_only_for_aws() {
        let cases: [(&str, &[&str], bool); 5] = [
            ("https://s3.us-east-1.amazonaws.com", &[], true),
            ("https://s3.us-east-1.amazonaws.com", &["AWS_EC2_METADATA_DISABLED"], false),
            ("http://127.0.0.1:9000", &[], false),
            ("https://s3.test", &["AWS_ROLE_ARN"], false),
            ("https://s3.test", &["AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"], true),
        ];
        for (endpoint, variables, has_role) in cases {
            let role = with_role(AmazonS3Builder::new(), &Url::parse(endpoint).expect("a URL"), &env_of(variables));
            assert_eq!(role.is_ok(), has_role, "{endpoint} with {variables:?}");
        }
    }

    #[test]
    fn the_sts_endpoint_follows_the_region_the_server_and_the_environment() {
        let cases = [
            (settings("", "cn-north-1", false), None, "https://sts.cn-north-1.amazonaws.com.cn/"),
            (settings("http://s3.test", "", false), None, "http://s3.test/"),
            (settings("http://s3.test", "", false), Some("http://sts.test"), "http://sts.test/"),
        ];
        for (s3, variable, expected) in cases {
            assert_eq!(role_endpoint(&s3, &|_| variable.map(String::from)).map(String::from), Ok(expected.into()));
        }
    }
}
