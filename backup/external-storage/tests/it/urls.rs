//! Storage URLs, and the kinds of storage that are refused.

use external_storage::{ErrorKind, Storage, parse_url};
use proto::backup::storage_backend::Backend;
use proto::backup::{AzureBlobStorage, Gcs, Hdfs, Local, Noop, S3, StorageBackend};

use crate::{on_core, open};

#[test]
fn urls_are_parsed() {
    let local = |path: &str| Backend::Local(Local { path: path.into() });
    let relative = std::env::current_dir().expect("a directory").join("a/b:c");
    let s3 = S3 { bucket: "b".into(), force_path_style: true, ..Default::default() };
    let keys = S3 { access_key: "k".into(), secret_access_key: "a+b/c&=".into(), ..s3.clone() };
    let gcs = Gcs { bucket: "b".into(), prefix: "x".into(), ..Default::default() };
    let azure = AzureBlobStorage { bucket: "c".into(), ..Default::default() };
    let signed = AzureBlobStorage { account_name: "a".into(), access_sig: "sv=1&sig=%2B".into(), ..azure.clone() };
    let cases = [
        ("gs://b/x/", Backend::Gcs(gcs.clone())),
        ("gcs://b/x?Storage_Class=NEARLINE", Backend::Gcs(Gcs { storage_class: "NEARLINE".into(), ..gcs })),
        ("azblob://c", Backend::AzureBlobStorage(azure)),
        ("azure://c?account-name=a&sas-token=sv=1%26sig=%252B", Backend::AzureBlobStorage(signed)),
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
        ("hdfs://b?key=SECRET", "not supported"),
        ("gcs://", "bucket name"),
        ("gcs://b?credentials-file=/absent/SECRET", "cannot read"),
        ("gcs://b?credentials-file=Cargo.toml", "not JSON"),
        ("gcs://b?endpoint=http://key:SECRET@h", "endpoint"),
        ("gcs://b?access-key=SECRET", "unknown parameter"),
        ("azure://a:SECRET@c", "container name"),
        ("azure://c?account-name=h/SECRET", "account-name"),
        ("azure://c?account-key=SECRET!", "not base64"),
        ("azure://c?sas-token=sv=1&sig=SECRET", "%26"),
        ("azure://c?sas-token=SECRET", "SAS token"),
        ("azure://c?encryption-key=SECRET", "32 bytes"),
        ("azure://c?access-tier=Cool&encryption-scope=SECRET", "exclude each other"),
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
        let gcs = Backend::Gcs(Gcs { bucket: "b".into(), credentials_blob: "SECRET".into(), ..Default::default() });
        let relative = Backend::Local(Local { path: "relative".into() });
        for backend in [None, Some(gcs), Some(Backend::Hdfs(Hdfs::default())), Some(relative)] {
            let error = Storage::open(&StorageBackend { backend }).await.expect_err("a refusal");
            assert!(error.kind() == ErrorKind::Invalid && !error.to_string().contains("SECRET"), "{error}");
        }
        let noop = open("noop://").await;
        assert_eq!((noop.put("file", "data".into()).await, noop.exists("file").await), (Ok(()), Ok(false)));
    });
}
