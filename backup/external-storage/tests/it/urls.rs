//! Storage URLs, and the kinds of storage that are refused.

use external_storage::{ErrorKind, Storage, parse_url};
use proto::backup::storage_backend::Backend;
use proto::backup::{Gcs, Hdfs, Local, Noop, S3, StorageBackend};

use crate::{on_core, open};

#[test]
fn urls_are_parsed() {
    let local = |path: &str| Backend::Local(Local { path: path.into() });
    let relative = std::env::current_dir().expect("a directory").join("a/b:c");
    let s3 = S3 { bucket: "b".into(), force_path_style: true, ..Default::default() };
    let keys = S3 { access_key: "k".into(), secret_access_key: "a+b/c&=".into(), ..s3.clone() };
    let cases = [
        ("/a b", local("/a b")),
        ("a/b:c", local(relative.to_str().expect("UTF-8"))),
        ("local:///a%20b", local("/a b")),
        ("file:///a", local("/a")),
        ("noop://", Backend::Noop(Noop {})),
        ("s3://b", Backend::S3(s3.clone())),
        ("s3://b/x/y%20z/", Backend::S3(S3 { prefix: "x/y z".into(), ..s3.clone() })),
        ("s3://b?Access_Key=k&secret-access-key=a+b/c%26=", Backend::S3(keys)),
        ("s3://b?endpoint=http://h:1/", Backend::S3(S3 { endpoint: "http://h:1".into(), ..s3.clone() })),
        ("s3://b?force-path-style=false", Backend::S3(S3 { force_path_style: false, ..s3.clone() })),
        ("s3://b?provider=alibaba", Backend::S3(S3 { provider: "alibaba".into(), force_path_style: false, ..s3 })),
    ];
    for (url, backend) in cases {
        assert_eq!(parse_url(url), Ok(StorageBackend { backend: Some(backend) }), "{url}");
    }
}

#[test]
fn bad_urls_are_refused_without_being_quoted() {
    let cases = [
        ("", "is empty"),
        ("gcs://b?credentials-file=SECRET", "not supported"),
        ("local://relative", "not supported"),
        ("s3:/b?secret-access-key=SECRET", "not supported"),
        ("s3://", "bucket name"),
        ("s3://key:SECRET@b", "bucket name"),
        ("s3://b/p&secret-access-key=SECRET", "must follow a `?`"),
        ("s3://b?SECRET", "unknown parameter"),
        ("s3://b?secret-access-key=SECRET", "together"),
        ("s3://b?session-token=SECRET", "needs access-key"),
        ("s3://b?access-key=SECRET%0A&secret-access-key=s", "not ASCII"),
        ("s3://b?endpoint=http://key:SECRET@h", "endpoint"),
        ("s3://b?endpoint=h:9000", "endpoint"),
        ("s3://b?region=a/b", "region"),
        ("s3://b?force-path-style=SECRET", "true or false"),
        ("s3://b?sse=sse-c", "sse must be"),
        ("s3://b?sse-kms-key-id=k", "needs sse"),
        ("s3://b?external-id=SECRET", "needs role-arn"),
        ("s3://b?use-accelerate-endpoint=true", "not supported"),
    ];
    for (url, text) in cases {
        let error = parse_url(url).expect_err(url).to_string();
        assert!(error.contains(text) && !error.contains("SECRET"), "{url}: {error}");
    }
}

#[test]
fn other_storage_is_refused_and_noop_keeps_nothing() {
    on_core(async || {
        let gcs = Backend::Gcs(Gcs { credentials_blob: "SECRET".into(), ..Default::default() });
        let relative = Backend::Local(Local { path: "relative".into() });
        for backend in [None, Some(gcs), Some(Backend::Hdfs(Hdfs::default())), Some(relative)] {
            let error = Storage::open(&StorageBackend { backend }).await.expect_err("a refusal");
            assert!(error.kind() == ErrorKind::Invalid && !error.to_string().contains("SECRET"), "{error}");
        }
        let noop = open("noop://").await;
        assert_eq!((noop.put("file", "data".into()).await, noop.exists("file").await), (Ok(()), Ok(false)));
    });
}
