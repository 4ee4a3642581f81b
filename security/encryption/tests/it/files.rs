//! Encrypted files, their sums, and the file of a master key.

use std::fs;

use encryption::{
    DecryptError, Encryption, FileReader, FileWriter, HEADER_BYTES, HEADER_PREFIX_BYTES, MasterKey as _, MasterKeyFile,
    Method, Usage, UsageScanner,
};

#[test]
fn a_file_that_is_appended_to_in_pieces_is_read_at_any_offset() {
    let (dir, plain) = (tempfile::tempdir().expect("a directory"), Vec::from_iter((0..9000).map(|n| (n % 251) as u8)));
    for method in [Method::Plaintext, Method::Aes192Ctr, Method::Sm4Ctr] {
        let (path, keys) = (dir.path().join(method.to_string()), Encryption::default().with_temporary_key(method));
        for piece in plain.chunks(1001) {
            // The key for new files changes in between.
            let keys = if path.exists() { keys.with_temporary_key(Method::Aes128Ctr) } else { keys.clone() };
            FileWriter::append(&path, &keys).and_then(|mut file| file.write(piece)).expect("written");
        }
        let (file, mut part) = (FileReader::open(&path, &keys).expect("opened"), [0; 100]);
        file.read_exact_at(&mut part, 4321).expect("read");
        assert_eq!((file.size().ok(), &part[..]), (Some(9000), &plain[4321..4421]));
        let stored = fs::read(&path).expect("read");
        assert_eq!(stored.ends_with(&plain[8900..]), method == Method::Plaintext);
        assert_eq!(keys.decrypt_file(stored), Ok(plain.clone()));
    }
}

#[test]
fn a_damaged_header_is_never_taken_for_a_missing_key() {
    let keys = Encryption::default().with_temporary_key(Method::Aes256Ctr);
    let stored = keys.encrypt_file(b"text").0;
    assert_eq!(Encryption::default().decrypt_file(stored.clone()), Err(DecryptError::UnknownKey(keys.keys()[0].id)));
    for bit in 0..HEADER_PREFIX_BYTES * 8 {
        let mut flipped = stored.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        // Without its magic the file passes as plain text, which then fails its own checks.
        let outcome = keys.decrypt_file(flipped.clone());
        assert!(outcome == Err(DecryptError::Corrupt) || outcome == Ok(flipped), "bit {bit}");
    }
}

#[test]
fn files_are_summed_by_key_and_a_link_counts_once() {
    let (dir, keys) = (tempfile::tempdir().expect("made"), Encryption::default().with_temporary_key(Method::Aes128Ctr));
    let (path, id, mut scanner) = (|name| dir.path().join(name), keys.keys()[0].id, UsageScanner::default());
    let mut scan = || scanner.scan(dir.path(), |path| !path.ends_with("skipped")).expect("scanned");
    fs::create_dir(path("below")).expect("made");
    for (name, bytes) in [("below/a", vec![1; 10]), ("b", keys.encrypt_file(&[2; 20]).0), ("skipped", vec![3; 40])] {
        fs::write(path(name), bytes).expect("written");
    }
    fs::hard_link(path("below/a"), path("link")).expect("linked");
    assert_eq!(scan(), Usage::from([(None, 10), (Some(id), HEADER_BYTES + 20)]));
    fs::write(path("new"), keys.encrypt_file(&[]).0)
        .and_then(|()| fs::rename(path("new"), path("link")))
        .expect("moved");
    fs::remove_file(path("below/a")).expect("removed");
    assert_eq!(scan(), Usage::from([(Some(id), 2 * HEADER_BYTES + 20)]));
    assert_eq!(encryption::keys_of_files(dir.path(), |_| true).expect("intact"), [id].into());
    fs::write(path("below/torn"), &keys.encrypt_file(&[]).0[..20]).expect("written");
    assert!(encryption::keys_of_files(dir.path(), |_| true).is_err(), "a corrupt header may name any key");
}

#[test]
fn a_key_file_has_64_digits_as_any_editor_saves_them() {
    let dir = tempfile::tempdir().expect("a directory");
    let (path, digits) = (dir.path().join("key"), "aB".repeat(32));
    let read = |text: &str| {
        fs::write(&path, text).expect("written");
        MasterKeyFile(path.clone()).wrapping_key().map(|key| key.secret)
    };
    for text in [digits.clone(), format!("{digits}\n"), format!("\u{feff}{digits}\r\n")] {
        assert_eq!(read(&text), Ok([0xAB; 32]));
    }
    for text in [String::new(), digits[2..].into(), format!("{digits}00"), digits.replace('a', "g")] {
        assert!(read(&text).is_err_and(|why| why.contains("64 hexadecimal digits") && !why.contains("BaB")));
    }
    assert!(MasterKeyFile("/dev/zero".into()).wrapping_key().is_err());
}
