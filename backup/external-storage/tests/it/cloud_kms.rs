//! The KMS of Google and Azure, against a mock on loopback whose keys have versions.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU16, Ordering::SeqCst};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD as BASE64, URL_SAFE_NO_PAD as BASE64_URL};
use external_storage::{Kms, KmsError, MasterKey, Wrapped};
use proto::encryptionpb::{self as pb, AzureKms, GcpKms, MasterKeyKms};
use serde_json::json;

use crate::clouds::{rsa_identity, verify};
use crate::mock::http::{self, Request, Response};
use crate::mock::{Mock, Provider, SECRET};
use crate::{on_core, own_process};

const RING: &str = "projects/p/locations/l/keyRings/r/cryptoKeys";
/// As a value of [`Keys::next_status`]: the next response of Google has a wrong CRC.
const DAMAGED: u16 = 1;

#[derive(Default)]
struct Keys {
    version: AtomicU8,
    /// Fails the next request, unless it is 0.
    next_status: AtomicU16,
}

impl Keys {
    /// A ciphertext is the first letter of the key's name, its version and the plaintext.
    fn answer(&self, request: &Request) -> Response {
        let (path, version, status) = (request.path(), self.version.load(SeqCst), self.next_status.swap(0, SeqCst));
        let refusal = |status, code| Response::json(status, json!({ "error": { "status": code, "message": SECRET } }));
        if status > DAMAGED
            || !request.header("authorization").is_some_and(|token| token.starts_with("Bearer granted-"))
        {
            return refusal(status.max(400), "REFUSED");
        }
        let (body, words) = (request.json(), Vec::from_iter(path.split(['/', ':'])));
        let crc = |data: &[u8]| (crc32c::crc32c(data) ^ u32::from(status)).to_string();
        let decode = |base64: &base64::engine::GeneralPurpose, field: &str| {
            base64.decode(body[field].as_str().expect(field)).expect(field)
        };
        match words[1..] {
            ["v1", .., name, "encrypt"] => {
                let plaintext = decode(&BASE64, "plaintext");
                let (data, is_verified) = (
                    [&[name.as_bytes()[0], version], &plaintext[..]].concat(),
                    body["plaintextCrc32c"] == crc(&plaintext),
                );
                Response::json(
                    200,
                    json!({ "ciphertext": BASE64.encode(&data), "ciphertextCrc32c": crc(&data), "verifiedPlaintextCrc32c": is_verified }),
                )
            }
            ["v1", .., name, "decrypt"] => match &decode(&BASE64, "ciphertext")[..] {
                [letter, used, data @ ..] if *letter == name.as_bytes()[0] => Response::json(
                    200,
                    json!({ "plaintext": BASE64.encode(data), "plaintextCrc32c": crc(data), "usedPrimary": *used == version }),
                ),
                _ => refusal(400, "INVALID_ARGUMENT"),
            },
            ["keys", name, "encrypt"] if body["alg"] == "RSA-OAEP-256" => {
                let data = [vec![name.as_bytes()[0], version], decode(&BASE64_URL, "value")].concat();
                Response::json(
                    200,
                    json!({ "kid": format!("https://v/keys/{name}/v{version}"), "value": BASE64_URL.encode(data) }),
                )
            }
            ["keys", name, ref asked @ .., "decrypt"] => match &decode(&BASE64_URL, "value")[..] {
                [letter, used, data @ ..]
                    if *letter == name.as_bytes()[0]
                        && asked.first().map_or(*used == version, |asked| *asked == format!("v{used}")) =>
                {
                    Response::json(200, json!({ "value": BASE64_URL.encode(data) }))
                }
                _ => refusal(400, "BadParameter"),
            },
            _ => refusal(404, "NOT_FOUND"),
        }
    }
}

struct Site {
    keys: Arc<Keys>,
    endpoint: String,
    tokens: Mock,
}

impl Site {
    fn start() -> Site {
        let (keys, tokens) = (Arc::new(Keys::default()), Mock::start(Provider::Gcs));
        own_process::set("AZURE_AUTHORITY_HOST", &tokens.endpoint);
        let shared = keys.clone();
        Site { keys, endpoint: http::serve(move |request| shared.answer(&request).encode(&request)), tokens }
    }

    fn config(&self, vendor: &str, name: &str) -> MasterKeyKms {
        let (mut config, url) = (MasterKeyKms { vendor: vendor.into(), ..Default::default() }, self.endpoint.clone());
        if vendor == "gcp" {
            (config.key_id, config.endpoint) = (format!("{RING}/{name}"), url);
            config.gcp_kms = Some(GcpKms { credential: self.tokens.google_user() });
        } else {
            let (tenant_id, client_id, client_secret) = ("tenant".into(), "client".into(), SECRET.into());
            config.key_id = name.into();
            config.azure_kms =
                Some(AzureKms { tenant_id, client_id, client_secret, key_vault_url: url, ..Default::default() });
        }
        config
    }

    fn kms(&self, vendor: &str, name: &str) -> Kms {
        Kms::new(&self.config(vendor, name)).expect("valid settings")
    }
}

#[test]
fn a_key_outlasts_throttling_and_a_rotation_and_no_other_key_opens_it() {
    own_process::run(|| {
        for (vendor, other) in [("gcp", "azure"), ("azure", "gcp")] {
            let site = Site::start();
            let kms = site.kms(vendor, "a");
            site.keys.next_status.store(503, SeqCst);
            let (key, wrapped) = kms.generate_data_key().expect(vendor);
            let stored = Wrapped::decode(&wrapped.encode());
            assert_ne!(kms.generate_data_key().expect(vendor).0, key);
            assert_eq!(kms.decrypt_and_compare(&stored), Ok((key, false)), "{vendor}");
            site.keys.version.store(1, SeqCst);
            assert_eq!(kms.decrypt_and_compare(&stored), Ok((key, true)), "{vendor}");
            for wrong in [site.kms(vendor, "b"), site.kms(other, "b")] {
                assert!(wrong.decrypt(&stored).is_err_and(|error| error.is_wrong_key()), "{vendor} and {wrong:?}");
            }
            site.keys.next_status.store(403, SeqCst);
            let denied = kms.decrypt(&stored);
            assert_matches!(&denied, Err(KmsError::AccessDenied(why)) if !why.contains(SECRET));
            site.keys.next_status.store(404, SeqCst);
            assert_matches!(kms.generate_data_key(), Err(KmsError::KeyUnusable(_)), "{vendor}");
        }
    });
}

#[test]
fn a_damaged_response_of_google_is_refused() {
    own_process::run(|| {
        let site = Site::start();
        let (_, wrapped) = site.kms("gcp", "a").generate_data_key().expect("a key");
        site.keys.next_status.store(DAMAGED, SeqCst);
        assert_matches!(site.kms("gcp", "a").decrypt(&wrapped), Err(KmsError::Unreachable(_)));
    });
}

#[test]
fn the_data_keys_of_a_log_open_after_a_rotation() {
    own_process::run(|| {
        on_core(async || {
            for vendor in ["gcp", "azure"] {
                let site = Site::start();
                let load = async |name| {
                    let backend = Some(pb::master_key::Backend::Kms(site.config(vendor, name)));
                    MasterKey::load(&pb::MasterKey { backend }).await.expect("valid settings")
                };
                let content =
                    load("a").await.wrapping_key().await.expect(vendor).encrypt(b"data key").expect("wrapped");
                assert_eq!(content.metadata["kms_vendor"], vendor);
                site.keys.version.store(1, SeqCst);
                assert_eq!(load("a").await.decrypt(&content).await, Ok(Some("data key".into())));
                assert_eq!(load("b").await.decrypt(&content).await, Ok(None));
            }
        })
    });
}

#[test]
fn azure_takes_a_certificate_and_no_machine_identity_for_another_server() {
    own_process::run(|| {
        let (site, pem) = (Site::start(), rsa_identity());
        let with = |change: &dyn Fn(&mut AzureKms)| {
            let mut config = site.config("azure", "a");
            change(config.azure_kms.as_mut().expect("settings"));
            Kms::new(&config)?.generate_data_key().map(drop)
        };
        assert_eq!(with(&|azure| azure.client_certificate_path = site.tokens.file("client.pem", &pem)), Ok(()));
        assert_matches!(with(&|azure| azure.client_secret.clear()), Err(KmsError::AccessDenied(_)));
        let refused = with(&|azure| azure.client_certificate_password = SECRET.into());
        assert_matches!(refused, Err(KmsError::Invalid(why)) if why.contains("openssl pkcs12"));
        let [(request, _)] = &site.tokens.state().grants[..] else { panic!("not one request for a token") };
        let [header, claims] = verify(&request.form("client_assertion").expect("an assertion"), &pem);
        assert!(
            header["x5t"].is_string() && claims["sub"] == "client" && request.path() == "/tenant/oauth2/v2.0/token"
        );
        assert_eq!(request.form("scope").as_deref(), Some("https://vault.azure.net/.default"));
    });
}

#[test]
fn the_stored_form_of_a_key_with_a_version_stays() {
    let (stored, wrapped) =
        (b"key-version-1:k/0a1b:\x00:\xff", Wrapped { ciphertext: b"\x00:\xff".into(), key_version: "k/0a1b".into() });
    assert_eq!((wrapped.encode(), Wrapped::decode(stored)), (stored.into(), wrapped));
    assert_eq!(Wrapped::decode(b"a:b"), Wrapped { ciphertext: b"a:b".into(), key_version: String::new() });
}
