//! The KMS client against a scripted server on loopback, without a core. `test_log_kms.py` tests it against moto.

use std::assert_matches;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::thread::JoinHandle;

use external_storage::{KmsConfig, KmsError};

const SECRET: &str = "secret-of-the-test";
/// The key `[0; 32]` and the ciphertext `abc`.
const GRANT: &str = r#"{"KeyId":"arn:aws:kms:eu-1:1:key/k1","Plaintext":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=","CiphertextBlob":"YWJj"}"#;

fn config(endpoint: String) -> KmsConfig {
    let (access_key, secret_access_key) = ("key-id-of-the-test".into(), SECRET.into());
    KmsConfig { key_id: "k1".into(), region: "eu-1".into(), endpoint, access_key, secret_access_key }
}

/// Gives the responses in order, and returns the requests.
fn serve(responses: Vec<(u16, String)>) -> (KmsConfig, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let config = config(format!("http://{}", listener.local_addr().expect("an address")));
    let respond = move |(status, body): (u16, String)| {
        let (mut stream, _) = listener.accept().expect("a connection");
        let (mut reader, mut request) = (BufReader::new(&stream), String::new());
        while reader.read_line(&mut request).expect("a line") > "\r\n".len() {}
        let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        reader.take(length.expect("a length")).read_to_string(&mut request).expect("a body");
        write!(stream, "HTTP/1.1 {status} \r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
            .expect("a response");
        request
    };
    (config, std::thread::spawn(move || responses.into_iter().map(respond).collect()))
}

fn refusal(status: u16, code: &str) -> (u16, String) {
    (status, format!(r#"{{"__type":"com.amazonaws.kms#{code}","message":"{SECRET}"}}"#))
}

#[test]
fn calls_are_signed_and_retried_while_kms_is_busy() {
    let grant = (200, GRANT.to_owned());
    let (kms, server) = serve(vec![refusal(400, "ThrottlingException"), (503, String::new()), grant.clone(), grant]);
    assert_eq!(kms.generate_data_key(), Ok(([0; 32], b"abc".to_vec())));
    assert_eq!(kms.decrypt(b"abc"), Ok([0; 32]));
    let requests = server.join().expect("no panic");
    for part in ["TrentService.GenerateDataKey", "/eu-1/kms/aws4_request", "x-amz-target", r#""KeySpec":"AES_256""#] {
        assert!(requests[2].contains(part), "{part}: {}", requests[2]);
    }
    for part in ["TrentService.Decrypt", r#""CiphertextBlob":"YWJj""#, r#""KeyId":"k1""#] {
        assert!(requests[3].contains(part), "{part}: {}", requests[3]);
    }
}

#[test]
fn a_moved_alias_decrypts_with_its_former_key() {
    let (moved, grant) = (refusal(400, "IncorrectKeyException"), (200, GRANT.to_owned()));
    let (kms, server) =
        serve(vec![grant.clone(), grant.clone(), moved.clone(), grant, moved, refusal(400, "DisabledException")]);
    let kms = KmsConfig { key_id: "alias/basalt".into(), ..kms };
    assert_eq!(kms.decrypt_through_alias(b"abc"), Ok(([0; 32], false)));
    assert_eq!(kms.decrypt_through_alias(b"abc"), Ok(([0; 32], true)));
    let error = kms.decrypt(b"abc").expect_err("disabled").to_string();
    assert!(error.contains("its former key") && error.contains("enable the key"), "{error}");
    let requests = server.join().expect("no panic");
    assert!(requests[2].contains("alias/basalt") && !requests[3].contains("KeyId"));
}

#[test]
fn an_error_names_its_cause_and_no_credentials() {
    let cases = [
        (vec![refusal(400, "IncorrectKeyException")], "the KMS key is wrong"),
        (vec![refusal(400, "InvalidCiphertextException")], "the KMS key is wrong"),
        (vec![(200, GRANT.replace("key/k1", "key/k2"))], "the KMS key is wrong"),
        (vec![refusal(400, "AccessDeniedException")], "allow kms:Decrypt"),
        (vec![refusal(400, "UnrecognizedClientException")], "access to KMS is denied"),
        (vec![refusal(400, "DisabledException")], "enable the key"),
        (vec![refusal(400, "NotFoundException")], "ID and region"),
        (vec![refusal(500, "KMSInternalException"); 6], "KMS is unreachable"),
        (vec![(200, "<html>".into())], "the response is malformed"),
    ];
    for (responses, expected) in cases {
        let (kms, server) = serve(responses);
        let error = kms.decrypt(b"abc").expect_err(expected);
        let text = format!("{error} {error:?} {kms:?}");
        assert!(text.contains(expected) && !text.contains("-of-the-test"), "{text}");
        assert_eq!(error.is_wrong_key(), expected.ends_with("wrong"), "{text}");
        server.join().expect("no panic");
    }
}

#[test]
fn a_server_that_hangs_up_is_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let kms = config(format!("http://{}", listener.local_addr().expect("an address")));
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let error = kms.generate_data_key().expect_err("no response");
    assert_matches!(&error, KmsError::Unreachable(why) if why.contains(&kms.endpoint), "{error}");
}

#[test]
fn bad_settings_are_refused_before_any_request() {
    let (valid, _server) = serve(Vec::new());
    for (kms, expected) in [
        (KmsConfig { key_id: String::new(), ..valid.clone() }, "key-id is missing"),
        (KmsConfig { secret_access_key: String::new(), ..valid.clone() }, "must be given together"),
        (KmsConfig { endpoint: valid.endpoint.replace("http", "ftp"), ..valid }, "the KMS endpoint must be"),
    ] {
        let error = kms.generate_data_key().expect_err(expected);
        assert_matches!(&error, KmsError::Invalid(why) if why.contains(expected), "{error}");
    }
}
