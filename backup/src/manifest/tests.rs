use std::path::Path;

use base::Prng;

use super::*;
use crate::{Progress, Unit, verify};

const KEY: Option<&[u8]> = Some(&[7; 32]);

struct Silent;

impl Progress for Silent {
    fn start(&self, _: &'static str, _: u64, _: Unit) {}
    fn advance(&self, _: u64) {}
    fn note(&self, _: &str) {}
}

/// Runs `test` on a core, with an empty directory.
fn in_directory(test: impl AsyncFnOnce(&Path) + Send + 'static) {
    executor::run_one(executor::IoChoice::Epoll, async move || {
        test(tempfile::tempdir().expect("a directory").path()).await;
    });
}

async fn open(directory: &Path, key: Option<&'static [u8]>) -> Archive {
    Archive::open(&directory.display().to_string(), key.map(Bytes::from_static)).await.expect("a valid place")
}

fn scope(mode: Mode) -> Scope {
    Scope { mode, api: ApiVersion::V1, range: KeyRange::new(b"a", b"") }
}

/// Describes a file whose contents are its name.
fn file(start: &'static str, end: &'static str, cf: &str) -> File {
    let name = format!("{start}_{end}_{cf}.sst");
    let (size, sha256) = (name.len() as u64, external_storage::sha256(name.as_bytes()));
    File { name, size, sha256, start_key: start.into(), end_key: end.into(), cf: cf.into(), ..Default::default() }
}

fn meta(mode: Mode) -> BackupMeta {
    let files = vec![file("a", "b", mode.cf()), file("b", "", mode.cf())];
    BackupMeta { files, end_version: if mode == Mode::Txn { 9 } else { 0 }, ..describe(&scope(mode), 1) }
}

#[test]
fn metadata_round_trips_and_every_change_is_detected() {
    in_directory(async |directory| {
        let mut prng = Prng::new(1);
        for (mode, key) in [(Mode::Txn, None), (Mode::Raw, None), (Mode::Txn, KEY), (Mode::Raw, KEY)] {
            let archive = open(directory, key).await;
            let keyspaces = (mode == Mode::Txn).then(|| Keyspaces::from([(0, "DEFAULT".into()), (7, "shop".into())]));
            let stored =
                codec::encode(&archive, &meta(mode), keyspaces.clone(), Default::default()).expect("random bytes");
            assert_eq!(codec::decode_keyspaces(&archive, &stored).expect("a known version"), keyspaces);
            let decoded = codec::decode(&archive, MANIFEST, &stored).expect("it is intact");
            assert_eq!((scope_of(&decoded).expect("it has no tables"), decoded), (scope(mode), meta(mode)));
            for at in 0..stored.len() {
                let mut altered = stored.to_vec();
                altered[at] ^= 1 << prng.below(8);
                assert!(codec::decode(&archive, MANIFEST, &altered.into()).is_err(), "{mode}: byte {at} altered");
                assert!(codec::decode(&archive, MANIFEST, &stored.slice(..at)).is_err(), "{mode}: cut at {at}");
            }
        }
    });
}

#[test]
fn the_error_tells_what_is_wrong_with_the_key() {
    in_directory(async |directory| {
        for (written, read, text) in [
            (KEY, None, "needs --encryption-key-file"),
            (KEY, Some(&[8; 32][..]), "the key is wrong"),
            (KEY, Some(&[7; 16][..]), "the key is wrong"),
            (None, KEY, "is not encrypted"),
        ] {
            let stored = codec::encode(&open(directory, written).await, &meta(Mode::Txn), None, Default::default())
                .expect("random bytes");
            let error = codec::decode(&open(directory, read).await, MANIFEST, &stored).expect_err(text);
            assert!(error.to_string().contains(text), "{error}");
        }
    });
}

#[test]
fn pieces_must_be_disjoint_and_complete() {
    for (mode, files, expected) in [
        (Mode::Txn, vec![("b", "", "write"), ("a", "b", "default"), ("a", "b", "write")], Some(vec![2, 1])),
        (Mode::Txn, vec![("a", "b", "default")], None),
        (Mode::Txn, vec![("a", "c", "write"), ("b", "d", "write")], None),
        (Mode::Txn, vec![("a", "b", "write"), ("a", "b", "lock")], None),
        (Mode::Raw, vec![("a", "b", "default"), ("c", "d", "default")], Some(vec![1, 1])),
        (Mode::Raw, vec![("a", "b", "default"), ("a", "b", "default")], None),
        (Mode::Raw, vec![("b", "a", "default")], None),
        (Mode::Raw, vec![("a", "b", "write"), ("a", "b", "default"), ("a", "c", "lock")], Some(vec![1, 1, 1])),
        (Mode::Raw, vec![("a", "c", "write"), ("b", "d", "write")], None),
        (Mode::Raw, vec![("a", "b", "raft")], None),
    ] {
        let listed = files.iter().map(|(start, end, cf)| file(start, end, cf)).collect();
        let manifest = Manifest { meta: BackupMeta { files: listed, ..meta(mode) }, ..Default::default() };
        let pieces = manifest.pieces(&scope(mode)).ok();
        assert_eq!(pieces.map(|pieces| pieces.iter().map(|piece| piece.files.len()).collect()), expected, "{files:?}");
    }
}

#[test]
fn each_further_cf_has_one_more_range() {
    let mut meta = meta(Mode::Raw);
    for (start, end, cf) in [("a", "b", "lock"), ("a", "b", "write"), ("b", "c", "write")] {
        add_pair_file(&mut meta, file(start, end, cf));
    }
    assert_eq!(Vec::from_iter(meta.raw_ranges.iter().map(|range| range.cf.as_str())), ["default", "lock", "write"]);
    assert_eq!(scope_of(&meta).expect("it is supported"), scope(Mode::Raw));
    assert!(scope_of(&BackupMeta { api_version: ApiVersion::V2 as i32, ..meta.clone() }).is_err());
    meta.raw_ranges.remove(0);
    assert!(scope_of(&meta).is_err());
}

#[test]
fn verification_follows_encrypted_index_files_and_names_all_damage() {
    in_directory(async |directory| {
        let archive = open(directory, KEY).await;
        let write = |name: &str, contents: &[u8]| std::fs::write(directory.join(name), contents).expect("writable");
        let data_files = ["a", "b", "c", "d", "e"].map(|key| file(key, "", "write")).to_vec();
        data_files.iter().for_each(|file| write(&file.name, file.name.as_bytes()));
        let plain = MetaFile { data_files, ..Default::default() }.encode_to_vec();
        let (size, sha256) = (plain.len() as u64, external_storage::sha256(&plain));
        let sealed = archive.seal(plain).expect("random bytes");
        write("index", &sealed[16..]);
        let index = File { name: "index".into(), size, sha256, cipher_iv: sealed.slice(..16), ..Default::default() };
        let file_index = Some(MetaFile { meta_files: vec![index], ..Default::default() });
        let tables = BackupMeta { version: 1, end_version: 9, backup_size: 1, file_index, ..Default::default() };
        write(MANIFEST, &archive.seal(tables.encode_to_vec()).expect("random bytes"));
        let summary = verify(&archive, &Silent).await.expect("it is intact");
        assert_eq!((summary.mode, summary.files), (None, 5));

        let damages = async || match verify(&archive, &Silent).await {
            Err(Error::Damaged(damages)) => damages.iter().map(ToString::to_string).collect::<Vec<_>>(),
            other => panic!("{other:?}"),
        };
        std::fs::remove_file(directory.join("a__write.sst")).expect("it exists");
        write("b__write.sst", b"b__");
        write("c__write.sst", b"C__write.sst");
        write("d__write.sst", b"d__write.sst+");
        let expected = [
            "a__write.sst is missing",
            "b__write.sst is truncated to 3 of 12 bytes",
            "c__write.sst is altered",
            "d__write.sst is altered",
        ];
        assert_eq!(damages().await, expected);
        write("index", &sealed[..sealed.len() - 16]);
        assert_eq!(damages().await, ["index is altered"]);
    });
}
