//! Access to another service of AWS, with the same settings and sources of credentials as S3.

use std::sync::Arc;

use object_store::aws::AwsCredentialProvider;
use proto::backup::S3;
use url::Url;

use super::assume_role::AssumeRole;
use super::{complete, settings};
use crate::cloud::http::Connector;
use crate::cloud::retry::Transport;
use crate::cloud::settings::process_env;
use crate::{Error, Result};

/// What a signed request needs. It shares no connection, so it can be used on any runtime.
pub(crate) struct Service {
    pub(crate) endpoint: Url,
    pub(crate) region: String,
    pub(crate) credentials: AwsCredentialProvider,
    pub(crate) transport: Transport,
}

impl Service {
    /// Uses the endpoint, region and keys of `s3` for the service `name`. Makes no request.
    pub(crate) fn open(name: &str, s3: S3) -> Result<Service> {
        let s3 = S3 { bucket: name.into(), force_path_style: true, ..s3 };
        Service::open_as_bucket(s3).map_err(|error| error.replace("S3", &name.to_uppercase()))
    }

    fn open_as_bucket(mut s3: S3) -> Result<Service> {
        complete(&mut s3)?;
        if s3.endpoint.is_empty() {
            if s3.region.is_empty() {
                return Err(Error::invalid("the region is missing; set it, or AWS_REGION"));
            }
            s3.endpoint = settings::aws_url(&s3.bucket, &s3);
        }
        let endpoint = settings::endpoint(&s3)?;
        let connector = Connector::unshared(&endpoint)?;
        let transport = connector.transport();
        let client = settings::builder(&s3, &process_env)?.with_http_connector(connector).build()?;
        let mut credentials = client.credentials().clone();
        if !s3.role_arn.is_empty() {
            let sts = settings::role_endpoint(&s3, &process_env)?;
            credentials = Arc::new(AssumeRole::new(&s3, Connector::unshared(&sts)?.transport(), sts, credentials));
        }
        Ok(Service { endpoint, region: settings::region(&s3).into(), credentials, transport })
    }
}
