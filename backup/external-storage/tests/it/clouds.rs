//! Google Cloud Storage and Azure: the requests that settings and credentials cause.

use std::process::Command;

use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_2048_8192_SHA256, RsaKeyPair, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64_URL;
use external_storage::{ErrorKind, Storage, add_env_credentials, parse_url};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use crate::mock::{Mock, Provider, SECRET};
use crate::{LARGE_BYTES, eventually, on_core, open, own_process, random_bytes};

/// Returns a new RSA key and its certificate, in PEM.
pub(crate) fn rsa_identity() -> String {
    let arguments = "req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout -".split(' ');
    String::from_utf8(Command::new("openssl").args(arguments).output().expect("openssl").stdout).expect("PEM")
}

/// Checks the signature of a JSON web token, and returns its header and claims.
pub(crate) fn verify(token: &str, pem: &str) -> [Value; 2] {
    let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).expect("a key");
    let pair = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).expect("an RSA key");
    let (message, signature) = token.rsplit_once('.').expect("a signature");
    let decode = |part: &str| BASE64_URL.decode(part).expect("base64");
    let public = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, pair.public_key());
    public.verify(message.as_bytes(), &decode(signature)).expect("the key's signature");
    <[&str; 2]>::from(message.split_once('.').expect("claims"))
        .map(|part| serde_json::from_slice(&decode(part)).expect("JSON"))
}

#[test]
fn settings_reach_the_requests_that_need_them() {
    on_core(async || {
        let key = "encryption-key=0123456789abcdef0123456789abcdef";
        // Whether the text is in a put, the first and the last request of an upload, and a get.
        let cases = [
            (Provider::Gcs, "storage-class=COLDLINE", r#""storageclass":"coldline""#, [true, true, false, false]),
            (Provider::Gcs, "predefined-acl=private", "predefinedacl=private", [true, true, false, false]),
            (Provider::Azure, "access-tier=cool", "x-ms-access-tier: cool", [true, false, true, false]),
            (Provider::Azure, "encryption-scope=s1", "x-ms-encryption-scope: s1", [true, true, true, false]),
            (Provider::Azure, key, "x-ms-encryption-key-sha256: ", [true; 4]),
            (Provider::Azure, "sas-token=?sv=1%26sig=a%252Bb", "sv=1&sig=a%2bb ", [true; 4]),
            (Provider::Azure, "sas-token=sig=a", "authorization", [false; 4]),
        ];
        for (provider, parameter, text, expected) in cases {
            let mock = Mock::start(provider);
            let storage = open(&mock.url(parameter)).await;
            storage.put("small", "data".into()).await.expect("a put");
            storage.put("large", random_bytes(LARGE_BYTES)).await.expect("a put");
            storage.get("small", 9).await.expect("a get");
            let state = mock.state();
            let requests = &state.requests[state.grants.len()..];
            let found = [0, 1, requests.len() - 2, requests.len() - 1].map(|number| requests[number].contains(text));
            assert_eq!((found, storage.store_separator()), (expected, '_'), "{parameter}: {requests:#?}");
        }
    });
}

#[test]
fn a_dropped_upload_is_cancelled_and_a_replaced_file_is_not_mixed() {
    on_core(async || {
        let mock = Mock::start(Provider::Gcs);
        let storage = open(&mock.url("")).await;
        let mut writer = storage.writer("file").await.expect("a writer");
        writer.write(random_bytes(LARGE_BYTES)).await.expect("the first part");
        assert!(mock.state().upload.is_some());
        drop(writer);
        eventually("the upload is cancelled", || mock.state().upload.is_none()).await;

        storage.put("file", random_bytes(5000)).await.expect("a put");
        mock.state().cut_after = Some(4000);
        let mut reader = storage.reader("file").await.expect("a reader");
        // Each new object gives all of the mock's objects a new generation.
        storage.put("other", "data".into()).await.expect("a put");
        assert!(reader.next().await.is_err_and(|error| error.to_string().contains("replaced")));
    });
}

#[test]
fn a_service_account_signs_once_for_all_storages() {
    on_core(async || {
        let (mock, key) = (Mock::start(Provider::Gcs), rsa_identity());
        let url = format!("{}/token", mock.endpoint);
        let account = json!({ "type": "service_account", "client_email": "a@b", "private_key": key, "token_uri": url });
        let place = mock.url(&format!("credentials-file={}", mock.file("account.json", &account.to_string())));
        mock.state().failure = Some(("/token", 400));
        let error = open(&place).await.exists("file").await.expect_err("no token");
        assert!(error.kind() == ErrorKind::PermissionDenied && error.to_string().contains("token server"), "{error}");
        mock.state().failure = None;
        for _ in 0..3 {
            assert_eq!(open(&place).await.exists("file").await, Ok(false));
        }
        let state = mock.state();
        let [header, claims] = verify(&state.grants[0].0.form("assertion").expect("an assertion"), &key);
        assert_eq!([&header["alg"], &claims["iss"], &claims["aud"]], ["RS256", "a@b", url.as_str()]);
        assert_eq!(state.grants.len(), 1);
    });
}

#[test]
fn a_federated_identity_is_taken_only_from_the_process() {
    own_process::run(|| {
        on_core(async || {
            let mock = Mock::start(Provider::Gcs);
            let identity = json!({
                "type": "external_account", "audience": "pool", "subject_token_type": "jwt",
                "token_url": format!("{}/token", mock.endpoint),
                "service_account_impersonation_url": format!("{}/account-token", mock.endpoint),
                "credential_source": { "file": mock.file("subject", "subject\n") },
            });
            let path = mock.file("identity.json", &identity.to_string());
            let sent = parse_url(&mock.url(&format!("credentials-file={path}"))).expect("a valid URL");
            assert!(Storage::open(&sent).await.is_err_and(|error| error.to_string().contains("cannot be sent")));

            let bare = format!("gcs://bucket?endpoint={}/storage/v1/", mock.endpoint);
            let mut backend = parse_url(&bare).expect("a valid URL");
            own_process::set("GOOGLE_APPLICATION_CREDENTIALS", &path);
            add_env_credentials(&mut backend);
            assert_eq!(Ok(backend), parse_url(&bare));
            open(&bare).await.put("file", "data".into()).await.expect("a put");
            assert_eq!(Storage::open(&sent).await.expect("the same identity").exists("file").await, Ok(false));
            let state = mock.state();
            assert_eq!(state.grants[0].0.form("subject_token").as_deref(), Some("subject"));
            assert_eq!(state.grants[1].0.header("authorization"), Some("Bearer granted-0"));
            assert!(state.requests[2].contains("bearer granted-1"));
        })
    });
}

#[test]
fn a_command_sends_the_keys_of_its_environment_and_needs_some() {
    own_process::run(|| {
        on_core(async || {
            for provider in [Provider::Gcs, Provider::Azure] {
                let mock = Mock::start(provider);
                let url = mock.url("");
                let mut backend = parse_url(url.split('&').next().expect("an endpoint")).expect("a valid URL");
                own_process::set("AZURE_STORAGE_ACCOUNT", "account");
                assert_eq!(
                    Storage::open(&backend).await.err().map(|error| error.kind()),
                    Some(ErrorKind::PermissionDenied)
                );
                match provider {
                    Provider::Gcs => own_process::set("GOOGLE_APPLICATION_CREDENTIALS", &mock.google_user()),
                    _ => own_process::set("AZURE_STORAGE_KEY", SECRET),
                }
                add_env_credentials(&mut backend);
                assert_eq!(Ok(backend), parse_url(&url));
            }
        })
    });
}
