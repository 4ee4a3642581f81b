//! Backup SSTs: their format, and that they stream.

use base::Prng;
use engine::rocks::{BackupCompression, SstReader, SstStream};

const ENTRIES: u32 = 4000;

/// Half of each value is compressible.
fn entry(number: u32) -> (Vec<u8>, Vec<u8>) {
    let mut value = vec![0; 1500];
    Prng::new(number.into()).fill(&mut value[..750]);
    (format!("key{number:08}").into_bytes(), value)
}

#[test]
fn streamed_files_have_tikvs_format_and_all_entries() {
    use BackupCompression::{Lz4, Snappy, Zstd};
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("backup.sst");
    for (compression, level, name) in
        [(Lz4, 0, "LZ4"), (Lz4, -3, "LZ4"), (Snappy, 0, "Snappy"), (Zstd, 0, "ZSTD"), (Zstd, 5, "ZSTD")]
    {
        let (mut stream, mut file) = (SstStream::new(compression, level).expect("valid options"), Vec::new());
        for (key, value) in (0..ENTRIES).map(entry) {
            stream.put(&key, &value).expect("keys ascend");
            file.extend(stream.take_bytes());
        }
        let rest = stream.finish().expect("a complete file");
        assert!(rest.len() < file.len(), "{name}: most bytes are available before the end");
        file.extend(rest);
        assert!(file.len() < ENTRIES as usize * 1000, "{name}: {} bytes", file.len());
        assert!(file.windows(name.len()).any(|window| window == name.as_bytes()), "{name} is in the properties");
        // The footer: the checksum type, two block handles, the format version and the magic number.
        let footer = file.last_chunk::<53>().expect("a footer");
        assert_eq!((footer[0], &footer[41..]), (1, &b"\x02\0\0\0\xF7\xCF\xF4\x85\xB7\x41\xE2\x88"[..]));

        std::fs::write(&path, file).expect("written");
        let mut reader = SstReader::open(&path, b"").expect("an SST");
        for (key, value) in (0..ENTRIES).map(entry) {
            assert!(reader.next_entry() == Ok(Some((&[b"z", &key[..]].concat()[..], &value[..]))), "{name}: {key:?}");
        }
        assert_eq!(reader.next_entry(), Ok(None));
    }
}

#[test]
fn unordered_and_empty_files_are_refused() {
    let new = || SstStream::new(BackupCompression::Lz4, 0).expect("valid options");
    assert!(new().finish().is_err());
    let mut stream = new();
    stream.put(b"b", b"").expect("the first key");
    assert!(stream.put(b"a", b"").is_err());
}
