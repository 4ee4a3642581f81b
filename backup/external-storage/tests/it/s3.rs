//! S3: the requests that the settings cause, and failures of the server.

use external_storage::{ErrorKind, Expected};

use crate::mock::{KEY, Mock, Provider, TOKEN};
use crate::{LARGE_BYTES, eventually, on_core, open, random_bytes};

#[test]
fn settings_reach_the_requests_that_create_objects() {
    on_core(async || {
        let mock = Mock::start(Provider::S3);
        let settings = "region=eu-1&storage-class=COLD&acl=private&sse=aws:kms&sse-kms-key-id=k1";
        let (storage, data) = (open(&mock.url(settings)).await, random_bytes(LARGE_BYTES));
        storage.put("small", "data".into()).await.expect("a put");
        storage.put("large", data.clone()).await.expect("a put");
        assert!(storage.get("large", LARGE_BYTES).await == Ok(data));
        let requests = mock.state().requests.clone();
        // One put; the start, two parts and the end of an upload; one get.
        assert_eq!(requests.len(), 6, "{requests:#?}");
        for (number, request) in requests.iter().enumerate() {
            assert!(request.contains("/eu-1/s3/") && request.contains(TOKEN), "{request}");
            for header in ["storage-class: cold", "acl: private", "encryption: aws:kms", "kms-key-id: k1"] {
                assert_eq!(request.contains(header), number < 2, "{header}: {request}");
            }
        }
        open(&mock.url("object-lock-enabled=true")).await.put("locked", "data".into()).await.expect("a put");
        assert!(mock.state().requests[6].contains("x-amz-checksum-sha256"));
    });
}

#[test]
fn a_failed_or_dropped_upload_is_aborted() {
    on_core(async || {
        let mock = Mock::start(Provider::S3);
        let storage = open(&mock.url("")).await;
        mock.state().failure = Some(("partnumber=2", 400));
        storage.put("file", random_bytes(LARGE_BYTES)).await.expect_err("a refused part");
        assert!(mock.state().upload.is_none());

        let mut writer = storage.writer("file").await.expect("a writer");
        writer.write(random_bytes(LARGE_BYTES)).await.expect("the first part");
        assert!(mock.state().upload.is_some());
        drop(writer);
        eventually("the upload is aborted", || mock.state().upload.is_none()).await;
        assert!(mock.state().objects.is_empty());
    });
}

#[test]
fn a_server_that_stops_midway_fails_the_download() {
    on_core(async || {
        let (mock, dir) = (Mock::start(Provider::S3), tempfile::tempdir().expect("a directory"));
        let (storage, target) = (open(&mock.url("")).await, dir.path().join("copy"));
        storage.put("file", random_bytes(5000)).await.expect("a put");
        // The first response is cut, and the request to resume it is refused.
        mock.state().cut_after = Some(1000);
        mock.state().failure = Some(("range: ", 400));
        let error = storage
            .download("file", (&target, &Default::default()), Expected::default(), None, None)
            .await
            .expect_err("a failure");
        assert!(error.to_string().starts_with("cannot read s3://bucket/prefix/file: "), "{error}");
        assert_eq!((error.kind(), target.exists()), (ErrorKind::Unavailable, false));
    });
}

#[test]
fn a_role_is_assumed_once_and_signs_all_requests() {
    on_core(async || {
        let mock = Mock::start(Provider::S3);
        let storage = open(&mock.url("role-arn=arn:r&external-id=e")).await;
        mock.state().failure = Some(("/sts/", 403));
        let error = storage.exists("file").await.expect_err("a refusal");
        assert!(error.kind() == ErrorKind::PermissionDenied && !error.to_string().contains(KEY), "{error}");
        mock.state().failure = None;
        storage.put("file", "data".into()).await.expect("a put");
        assert_eq!(storage.get("file", 9).await, Ok("data".into()));
        let signers: Vec<_> =
            mock.state().requests.iter().map(|head| [KEY, "role-key"].map(|key| head.contains(key))).collect();
        assert_eq!(signers, [[true, false], [true, false], [false, true], [false, true]]);
    });
}

#[test]
fn a_put_outlasts_throttling() {
    on_core(async || {
        let mock = Mock::start(Provider::S3);
        let storage = open(&mock.url("")).await;
        mock.state().failure = Some(("", 503));
        let recover = async {
            executor::sleep(std::time::Duration::from_secs(12)).await;
            mock.state().failure = None;
        };
        assert_eq!(futures_util::future::join(storage.put("file", "data".into()), recover).await.0, Ok(()));
    });
}

#[test]
fn abandoned_calls_and_permanent_errors_are_not_retried() {
    on_core(async || {
        let mock = Mock::start(Provider::S3);
        let storage = open(&mock.url("")).await;
        mock.state().failure = Some(("/abandoned", 503));
        // More than may run at once.
        for _ in 0..40 {
            futures_util::FutureExt::now_or_never(storage.exists("abandoned"));
        }
        assert_eq!(storage.exists("file").await, Ok(false));
        assert!(mock.state().requests.len() <= 2 * 40 + 1);
        mock.state().failure = Some(("/refused", 501));
        assert!(storage.exists("refused").await.is_err_and(|error| error.to_string().contains("501")));
        assert_eq!(mock.state().requests.iter().filter(|head| head.contains("/refused")).count(), 1);
    });
}
