//! One suite for all kinds of storage: a directory, and each provider's mock behind faults.
//!
//! The tests with `emulator` in their names put fake-gcs-server or Azurite behind the same faults. They are ignored
//! unless `make cloud-test` runs them, which gives them `BASALT_TEST_GCS_URL` and `BASALT_TEST_AZURE_URL`.

use std::time::Duration;

use external_storage::{ErrorKind, Span, Storage, parse_url};
use proto::backup::storage_backend::Backend;

use crate::mock::{Fault, KEY, Mock, Provider, SECRET, TOKEN};
use crate::{LARGE_BYTES, check_against_model, list, on_core, open, own_process, random_bytes};

/// An empty storage.
struct Place {
    url: String,
    /// Between the client and the objects.
    server: Option<Mock>,
    _dir: Option<tempfile::TempDir>,
}

impl Place {
    fn directory() -> Place {
        let dir = tempfile::tempdir().expect("a directory");
        Place { url: dir.path().display().to_string(), server: None, _dir: Some(dir) }
    }

    fn mock(provider: Provider) -> Place {
        let server = Mock::start(provider);
        Place { url: server.url(""), server: Some(server), _dir: None }
    }

    fn emulator(provider: Provider, variable: &str) -> Place {
        let (server, url) = (Mock::start(provider), std::env::var(variable).expect(variable));
        let (endpoint, credentials) = match parse_url(&url).expect("a valid URL").backend {
            Some(Backend::Gcs(gcs)) => (gcs.endpoint, format!("&credentials-file={}", server.google_user())),
            Some(Backend::AzureBlobStorage(azure)) => (azure.endpoint, String::new()),
            _ => panic!("{variable} names another storage"),
        };
        let endpoint = url::Url::parse(&endpoint).expect("an endpoint");
        assert_eq!(endpoint.host_str(), Some("127.0.0.1"));
        server.state().emulator = Some(endpoint.authority().into());
        // The last value of a parameter counts.
        let url = url.replacen('?', &format!("/{}?", hex::encode(external_storage::random_iv().expect("random"))), 1);
        let url = format!("{url}&endpoint={}{}{credentials}", server.endpoint, endpoint.path());
        Place { url, server: Some(server), _dir: None }
    }

    fn server(&self) -> &Mock {
        self.server.as_ref().expect("a server")
    }
}

async fn files_behave_like_a_map(place: Place) {
    check_against_model(&open(&place.url).await).await;
}

async fn large_files_odd_names_and_ranges(place: Place) {
    let (storage, data) = (open(&place.url).await, random_bytes(LARGE_BYTES));
    for (name, size) in [("large", LARGE_BYTES), ("one part", LARGE_BYTES - 3), ("a/b+c=d%2F?é#", 100), ("empty", 0)] {
        storage.put(name, data.slice(..size)).await.expect(name);
        assert!(storage.get(name, size).await == Ok(data.slice(..size)), "{name}");
        for (offset, length) in [(0, 1), (5, 0), (90, 20), (size.saturating_sub(2), 9), (size, 1), (size + 7, 1)] {
            let expected = data.slice(offset.min(size)..(offset + length).min(size));
            assert_eq!(storage.get_range(name, offset as u64, length as u64).await, Ok(expected), "{name} at {offset}");
        }
        assert_eq!(list(&storage).await, [(name.into(), size as u64)]);
        storage.delete(name).await.expect(name);
    }
    let mut writer = storage.writer("dropped").await.expect("a writer");
    writer.write(data).await.expect("the first part");
    drop(writer);
    assert_eq!(storage.exists("dropped").await, Ok(false));
}

async fn listings_span_pages(place: Place) {
    let storage = open(&place.url).await;
    let names = Vec::from_iter((0..30).map(|number| format!("log/{number:02}")).chain(["log.old".into(), "z".into()]));
    for name in &names {
        storage.put(name, "data".into()).await.expect("a put");
    }
    assert_eq!(list(&storage).await.len(), names.len());
    let span = Span { directory: "log/", after: "03".into(), before: "21".into() };
    let mut listed = storage.list_in(span).await.expect("a listing").next().await.expect("a page").expect("files");
    listed.sort();
    assert_eq!(Vec::from_iter(listed.into_iter().map(|entry| entry.name)), names[4..21]);
    storage
        .delete_all(&Vec::from_iter(names[1..].iter().map(String::as_str).chain(["absent"])))
        .await
        .expect("deleted");
    assert_eq!(list(&storage).await, [("log/00".into(), 4)]);
}

async fn throttled_requests_are_repeated(place: Place) {
    let (storage, data) = (open(&place.url).await, random_bytes(LARGE_BYTES));
    place.server().state().fault = Some(Fault::Throttle(503));
    storage.put("file", data.clone()).await.expect("a put");
    place.server().state().fault = Some(Fault::Throttle(429));
    assert!(storage.get("file", LARGE_BYTES).await == Ok(data));
    assert_eq!(list(&storage).await.len(), 1);
    assert_eq!(storage.delete("file").await, Ok(()));
    assert!(place.server().state().faults >= 6);
}

async fn a_write_survives_the_loss_of_its_answer(place: Place) {
    let (storage, data) = (open(&place.url).await, random_bytes(LARGE_BYTES));
    place.server().state().fault = Some(Fault::LoseAnswer);
    assert_eq!(storage.put_if_absent("lock", "mine".into()).await, Ok(true));
    assert_eq!(storage.put_if_absent("lock", "mine".into()).await, Ok(false));
    for data in [data.slice(..100), data] {
        storage.put("file", data.clone()).await.expect("a put");
        assert!(storage.get("file", LARGE_BYTES).await == Ok(data));
    }
    assert_eq!(storage.delete("file").await, Ok(()));
    assert_eq!(list(&storage).await, [("lock".into(), 4)]);
    assert!(place.server().state().faults >= 5);
}

async fn a_broken_download_resumes(place: Place) {
    let (storage, data) = (open(&place.url).await, random_bytes(50_000));
    storage.put("file", data.clone()).await.expect("a put");
    place.server().state().cut_after = Some(30_000);
    assert!(storage.get("file", 50_000).await == Ok(data));
    assert!(place.server().state().requests.last().is_some_and(|head| head.contains("range: bytes=2")));
}

async fn errors_have_the_classes_of_br_and_no_credentials(place: Place) {
    let storage = open(&place.url).await;
    storage.put("file", "data".into()).await.expect("a put");
    for (status, kind, text) in [
        (403, ErrorKind::PermissionDenied, "io error PermissionDenied"),
        (404, ErrorKind::NotFound, "io error NotFound"),
        (400, ErrorKind::Unavailable, "400 Bad Request"),
    ] {
        place.server().state().failure = Some(("", status));
        let listed = storage.list().await.expect("no request yet").next().await;
        for error in [storage.put("file", "data".into()).await.err(), storage.get("file", 9).await.err(), listed.err()]
        {
            let shown = format!("{storage:?} {error:?}");
            assert!(error.is_some_and(|error| error.kind() == kind), "{shown}");
            assert!(shown.contains(text) && shown.contains("Refused"), "{shown}");
            assert!(
                [KEY, SECRET, TOKEN, "granted-", "sharedkey"].iter().all(|secret| !shown.contains(secret)),
                "{shown}"
            );
        }
    }
}

/// Opens the place with credentials that expire.
async fn open_with_tokens(place: &Place) -> Storage {
    let endpoint = &place.server().endpoint;
    match place.url.split(':').next() {
        Some("s3") => open(&format!("{}&role-arn=arn:r&external-id=e", place.url)).await,
        Some("azure") => {
            own_process::set("AZURE_AUTHORITY_HOST", endpoint);
            for name in ["AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET"] {
                own_process::set(name, KEY);
            }
            open(&format!("{}&account-key=", place.url)).await
        }
        _ => open(&place.url).await,
    }
}

async fn expired_and_revoked_tokens_are_replaced(place: Place) {
    let (server, data) = (place.server(), random_bytes(LARGE_BYTES));
    server.state().token_lifetime = Some(Duration::from_secs(2));
    let mut writer = open_with_tokens(&place).await.writer("file").await.expect("a writer");
    writer.write(data.clone()).await.expect("the first part");
    executor::sleep(Duration::from_secs(2)).await;
    server.state().token_lifetime = None;
    writer.finish().await.expect("the rest");
    let granted = server.state().grants.len();
    let storage = open_with_tokens(&place).await;
    assert!(granted >= 2 && storage.get("file", LARGE_BYTES).await == Ok(data));

    server.state().revoke_tokens();
    // With S3, only the next storage that is opened has new credentials.
    assert_eq!(storage.exists("file").await.is_ok(), !place.url.starts_with("s3"));
    assert_eq!(open_with_tokens(&place).await.exists("file").await, Ok(true));
    assert!(server.state().refused_tokens >= 1);
}

/// Declares a module that runs the cases on a place, each in a process of its own.
macro_rules! suite {
    ($module:ident, $place:expr, $attribute:meta, $($case:ident)*) => {
        mod $module {
            use super::*;
            $(
                #[test]
                #[$attribute]
                fn $case() {
                    own_process::run(|| on_core(async || super::$case($place).await));
                }
            )*
        }
    };
}

/// Adds the cases for every server.
macro_rules! server_suite {
    ($module:ident, $place:expr, $attribute:meta, $($case:ident)*) => {
        suite!($module, $place, $attribute, $($case)* files_behave_like_a_map large_files_odd_names_and_ranges
            listings_span_pages throttled_requests_are_repeated a_write_survives_the_loss_of_its_answer
            a_broken_download_resumes errors_have_the_classes_of_br_and_no_credentials);
    };
}

suite!(directory, Place::directory(), cfg(test), files_behave_like_a_map large_files_odd_names_and_ranges listings_span_pages);
server_suite!(s3, Place::mock(Provider::S3), cfg(test), expired_and_revoked_tokens_are_replaced);
server_suite!(gcs, Place::mock(Provider::Gcs), cfg(test), expired_and_revoked_tokens_are_replaced);
server_suite!(azure, Place::mock(Provider::Azure), cfg(test), expired_and_revoked_tokens_are_replaced);
server_suite!(
    gcs_emulator,
    Place::emulator(Provider::Gcs, "BASALT_TEST_GCS_URL"),
    ignore = "needs fake-gcs-server",
    expired_and_revoked_tokens_are_replaced
);
// Azurite takes tokens only over TLS.
server_suite!(azure_emulator, Place::emulator(Provider::Azure, "BASALT_TEST_AZURE_URL"), ignore = "needs Azurite",);
