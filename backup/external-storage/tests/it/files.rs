//! Directories, and the checked and encrypted transfers of files.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use external_storage::{Cipher, ErrorKind, Expected, Storage, sha256};
use proto::backup::CipherInfo;
use proto::encryptionpb::EncryptionMethod::{self, Aes128Ctr, Aes192Ctr, Aes256Ctr, Plaintext, Sm4Ctr, Unknown};

use crate::{check_against_model, eventually, list, on_core, open, random_bytes};

fn with_directory(test: impl AsyncFnOnce(&Storage, &Path) + Send + 'static) {
    on_core(async move || {
        let dir = tempfile::tempdir().expect("a directory");
        test(&open(&format!("{}/root", dir.path().display())).await, dir.path()).await;
    });
}

fn cipher(method: EncryptionMethod, key: Bytes) -> Result<Option<Cipher>, ErrorKind> {
    Cipher::from_info(Some(&CipherInfo { cipher_type: method as i32, cipher_key: key })).map_err(|error| error.kind())
}

#[test]
fn a_directory_behaves_like_a_map() {
    with_directory(async |storage, _| check_against_model(storage).await);
}

#[test]
fn an_unfinished_file_is_invisible_and_removed() {
    with_directory(async |storage, dir| {
        let mut writer = storage.writer("file").await.expect("a writer");
        writer.write("part".into()).await.expect("a write");
        assert_eq!((storage.exists("file").await, list(storage).await), (Ok(false), Vec::new()));
        drop(writer);
        eventually("the directory is empty", || fs::read_dir(dir.join("root")).expect("the root").count() == 0).await;
    });
}

#[test]
fn names_cannot_leave_the_directory() {
    with_directory(async |storage, dir| {
        let outside = dir.join("outside");
        fs::write(&outside, "kept").expect("a write");
        storage.put("sub/file", "data".into()).await.expect("a put");
        std::os::unix::fs::symlink(&outside, dir.join("root/link")).expect("a link");
        std::os::unix::fs::symlink(dir, dir.join("root/up")).expect("a link");
        let absolute = outside.to_str().expect("UTF-8");
        for name in ["../outside", "sub/../../outside", absolute, "link", "up/outside", "", ".", "a//b", "a\0", "a\nb"]
        {
            let errors = [
                storage.get(name, 100).await.err(),
                storage.put(name, "lost".into()).await.err(),
                storage.put_if_absent(name, "lost".into()).await.err(),
                storage.delete(name).await.err(),
            ];
            assert_eq!(errors.map(|error| error.map(|error| error.kind())), [Some(ErrorKind::Invalid); 4], "{name:?}");
        }
        assert_eq!(fs::read(outside).expect("the file"), b"kept");
        assert_eq!(list(storage).await, [("sub/file".into(), 4)]);
    });
}

#[test]
fn transfers_round_trip_with_every_cipher() {
    with_directory(async |storage, dir| {
        let data = random_bytes((1 << 20) + 5);
        for (method, key_bytes) in [(Plaintext, 0), (Aes128Ctr, 16), (Aes192Ctr, 24), (Aes256Ctr, 32)] {
            let cipher = cipher(method, random_bytes(key_bytes)).expect("a valid key");
            let mut uploader = storage.uploader("file", cipher.as_ref()).await.expect("a new file");
            for chunk in data.chunks(300_001) {
                uploader.write(chunk.to_vec().into()).await.expect("a write");
            }
            let uploaded = uploader.finish().await.expect("an upload");
            let mut stored = fs::read(dir.join("root/file")).expect("the stored file");
            assert_eq!((uploaded.size, &uploaded.sha256), (data.len() as u64, &sha256(&stored)));
            assert_eq!(stored == data, method == Plaintext);

            let (size, crc32) = (Some(uploaded.size), Some(crc32fast::hash(&stored)));
            let expected = Expected { size, crc32, sha256: Some(uploaded.sha256) };
            let target = dir.join(method.as_str_name());
            let decryption = cipher.as_ref().map(|cipher| (cipher, &uploaded.iv[..]));
            storage
                .download("file", (&target, &Default::default()), expected, decryption, None)
                .await
                .expect("a download");
            cipher.iter().for_each(|cipher| cipher.apply(&uploaded.iv, &mut stored).expect("a valid IV"));
            assert!(stored == data && fs::read(target).expect("the copy") == data, "{method:?}");
        }
    });
}

#[test]
fn a_file_that_differs_is_named_and_leaves_no_copy() {
    with_directory(async |storage, dir| {
        storage.put("file", "data".into()).await.expect("a put");
        let cases = [
            ("file", Expected { size: Some(5), ..Default::default() }, "4 bytes instead of 5"),
            ("file", Expected { sha256: Some(sha256(b"date")), ..Default::default() }, "SHA-256"),
            ("file", Expected { crc32: Some(1), ..Default::default() }, "CRC-32"),
            ("missing", Expected::default(), "io error NotFound"),
        ];
        for (name, expected, text) in cases {
            let verified = storage.verify(name, expected.clone(), None).await;
            for result in
                [verified, storage.download(name, (&dir.join("copy"), &Default::default()), expected, None, None).await]
            {
                let error = result.expect_err(text).to_string();
                assert!(error.contains(text) && error.contains(&format!("root/{name}")), "{error}");
            }
            assert!(!dir.join("copy").exists(), "{text}");
        }
        assert_eq!(storage.get("file", 3).await.map_err(|error| error.kind()), Err(ErrorKind::Corrupt));
    });
}

#[test]
fn a_transfer_is_charged_to_its_limiter() {
    with_directory(async |storage, _| {
        storage.put("file", random_bytes(1000)).await.expect("a put");
        let (limiter, started) = (base::TokenBucket::new(10_000, 0), executor::now());
        storage.verify("file", Expected::default(), Some(&limiter)).await.expect("a readable file");
        assert!(limiter.take(started, 0) >= std::time::Duration::from_millis(100));
    });
}

#[test]
fn the_keystream_is_that_of_nist_sp_800_38a() {
    let bytes = |text: &str| hex::decode(text).expect("hex");
    let aes = cipher(Aes128Ctr, bytes("2b7e151628aed2a6abf7158809cf4f3c").into()).expect("a key").expect("a cipher");
    let mut data = bytes("6bc1bee22e409f96e93d7e117393172aae2d8a571e03ac9c9eb76fac45af8e51");
    aes.apply(&bytes("f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff"), &mut data).expect("a valid IV");
    assert_eq!(hex::encode(&data), "874d6191b620e3261bef6864990db6ce9806f66b7970fdff8617187bb9fffdff");
    assert_eq!(format!("{aes:?}"), "Cipher(Cipher)", "nothing of the key is shown");
    assert!(aes.apply(b"short", &mut data).is_err());
    for (method, key_bytes) in [(Aes128Ctr, 32), (Aes256Ctr, 0), (Sm4Ctr, 16), (Unknown, 16)] {
        assert_eq!(cipher(method, random_bytes(key_bytes)).err(), Some(ErrorKind::Invalid), "{method:?}");
    }
}
