//! Servers that are within their documentation, but stricter or slower than most.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use external_storage::{ErrorKind, Span, sent_bytes};

use crate::mock::{Fault, Mock, Provider};
use crate::{LARGE_BYTES, on_core, open, random_bytes};

const PROVIDERS: [Provider; 3] = [Provider::S3, Provider::Gcs, Provider::Azure];

#[test]
fn errors_that_only_their_code_shows_to_be_transient_are_retried() {
    on_core(async || {
        let limited = r#"{"error":{"errors":[{"reason":"rateLimitExceeded"}]}}"#;
        for (provider, status, body) in
            [(Provider::S3, 400, "<Code>RequestTimeout</Code>"), (Provider::Gcs, 403, limited)]
        {
            let (mock, data) = (Mock::start(provider), random_bytes(LARGE_BYTES));
            let storage = open(&mock.url("")).await;
            mock.state().fault = Some(Fault::Refuse(status, body));
            assert_eq!(storage.put_if_absent("lock", "mine".into()).await, Ok(true));
            assert_eq!(storage.put("file", data.clone()).await, Ok(()));
            assert!(storage.get("file", LARGE_BYTES).await == Ok(data));
            assert!(mock.state().faults >= 5);
        }
    });
}

#[test]
fn a_server_without_conditional_puts_takes_a_lock_once() {
    on_core(async || {
        for status in [400, 501] {
            let mock = Mock::start(Provider::S3);
            mock.state().quirks.refuses_conditions = Some(status);
            let storage = open(&mock.url("")).await;
            assert_eq!(storage.put_if_absent("lock", "first".into()).await, Ok(true));
            assert_eq!(storage.put_if_absent("lock", "second".into()).await, Ok(false));
            assert_eq!(storage.get("lock", 9).await, Ok("first".into()));
        }
    });
}

#[test]
fn a_bucket_with_retention_takes_new_files_and_repeated_writes() {
    on_core(async || {
        for provider in PROVIDERS {
            let mock = Mock::start(provider);
            mock.state().quirks.has_retention = true;
            for (name, data) in [("large", random_bytes(LARGE_BYTES)), ("small", random_bytes(9))] {
                let storage = open(&mock.url("")).await;
                for _ in 0..2 {
                    assert_eq!(storage.put(name, data.clone()).await, Ok(()), "{provider:?}: {name}");
                }
            }
            // S3 keeps the earlier version instead.
            let refusal = (provider != Provider::S3).then_some(ErrorKind::PermissionDenied);
            let storage = open(&mock.url("")).await;
            assert_eq!(storage.put("small", "other".into()).await.err().map(|error| error.kind()), refusal);
            mock.state().fault = Some(Fault::LoseAnswer);
            assert_eq!(storage.put_if_absent("lock", "mine".into()).await, Ok(true), "{provider:?}");
            let mut writer = storage.writer("streamed").await.expect("a writer");
            writer.write("data".into()).await.expect("buffered");
            assert_eq!(writer.finish().await, Ok(()), "{provider:?}");
        }
    });
}

#[test]
fn a_span_is_complete_in_any_order_and_short_in_the_usual_one() {
    on_core(async || {
        let names = Vec::from_iter((0..2000).map(|number| format!("log/{number:04}")));
        for (is_unsorted, count, first) in [(true, 30, 4), (true, 2000, 1900), (false, 2000, 1900), (false, 2000, 990)]
        {
            let mock = Mock::start(Provider::Gcs);
            mock.state().quirks.is_unsorted = is_unsorted;
            mock.state()
                .objects
                .extend(names[..count].iter().map(|name| (format!("prefix/{name}"), Default::default())));
            let (after, before) = (format!("{:04}", first - 1), format!("{:04}", first + 20));
            let listing = open(&mock.url("")).await.list_in(Span { directory: "log/", after, before }).await;
            let mut listed = listing.expect("a listing").next().await.expect("a page").expect("files");
            listed.sort();
            assert_eq!(Vec::from_iter(listed.into_iter().map(|entry| entry.name)), names[first..first + 20]);
            // The sample takes 143 of the mock's pages.
            assert!(is_unsorted || mock.state().requests.len() < 150);
        }
    });
}

#[test]
fn a_part_that_google_has_not_kept_is_sent_again() {
    on_core(async || {
        let (mock, data) = (Mock::start(Provider::Gcs), random_bytes(LARGE_BYTES));
        mock.state().quirks.dropped_parts = 2;
        let storage = open(&mock.url("")).await;
        assert_eq!(storage.put("file", data.clone()).await, Ok(()));
        assert!(storage.get("file", LARGE_BYTES).await == Ok(data) && mock.state().quirks.dropped_parts == 0);
    });
}

#[test]
fn an_upload_that_keeps_moving_outlasts_the_time_limit_of_a_silent_server() {
    const STEPS: usize = 128;
    const STEP_BYTES: usize = 64 << 10;
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url =
        format!("s3://b?access-key=k&secret-access-key=s&endpoint=http://{}", listener.local_addr().expect("a port"));
    // It takes 32 s, and serves one request.
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a connection");
        drop(listener);
        let mut reader = BufReader::new(&stream);
        reader.by_ref().lines().map_while(Result::ok).find(String::is_empty);
        for _ in 0..STEPS {
            std::thread::sleep(Duration::from_millis(250));
            reader.read_exact(&mut vec![0; STEP_BYTES]).expect("more of the body");
        }
        stream.write_all(b"HTTP/1.1 200 \r\netag: 1\r\ncontent-length: 0\r\n\r\n").expect("an answer");
    });
    on_core(async move || assert_eq!(open(&url).await.put("file", random_bytes(STEPS * STEP_BYTES)).await, Ok(())));
    server.join().expect("the whole body");
    assert!(sent_bytes() >= (STEPS * STEP_BYTES) as u64);
}
