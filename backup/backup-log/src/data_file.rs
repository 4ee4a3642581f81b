//! Data files. Basalt logs only commits, and keeps a long value in the same file as its write record.

use std::collections::BTreeMap;

use bytes::Bytes;
use crc::{CRC_64_XZ, Crc, Table};
use mvcc::Cf;
use mvcc::txn::key;
use proto::backup::{CompressionType, DataFileGroup, DataFileInfo, FileType};
use proto::cdcpb::event::Row;

use crate::version::row_of;
use crate::{Entries, Error, Keys, is_raw_key, pack, part, stored_pairs, unpack};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

/// A data file and its description, which has no path yet.
#[derive(Default)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct DataFile {
    pub contents: Bytes,
    pub group: DataFileGroup,
    /// The CRC-32C of each part's stored bytes; empty if unknown. It is much cheaper to check than the SHA-256.
    pub crcs: Vec<u32>,
}

/// The parts of a file, by region, table and CF.
type Parts = BTreeMap<(u64, i64, &'static str), (DataFileInfo, Vec<u8>)>;

impl DataFile {
    /// Encodes rows, each with its region. TiDB's metadata gets a file of its own, as `br` expects.
    pub fn build(
        rows: impl IntoIterator<Item = (u64, Row)>,
        is_api_v2: bool,
        compression_type: i32,
        keys: &Keys,
    ) -> Result<Vec<DataFile>, Error> {
        let mut files = BTreeMap::<bool, Parts>::new();
        for (region, row) in rows {
            let (is_meta, table_id) = (row.key.starts_with(b"m"), table_of(&row.key).unwrap_or(0));
            for (cf, stored_key, value) in stored_pairs(is_api_v2, &row) {
                let first = || DataFileInfo {
                    region_id: region as i64,
                    cf: cf.name().into(),
                    r#type: FileType::Put.into(),
                    start_key: stored_key.clone(),
                    min_ts: u64::MAX,
                    min_begin_ts_in_default_cf: u64::MAX,
                    is_meta,
                    table_id,
                    compression_type,
                    ..Default::default()
                };
                let (info, part) = files
                    .entry(is_meta)
                    .or_default()
                    .entry((region, table_id, cf.name()))
                    .or_insert_with(|| (first(), Vec::new()));
                info.min_begin_ts_in_default_cf = info.min_begin_ts_in_default_cf.min(row.start_ts);
                part::append(part, &stored_key, &value);
                describe(info, stored_key, &value);
            }
        }
        files.into_values().map(|parts| DataFile::join(parts, keys)).collect()
    }

    fn join(parts: Parts, keys: &Keys) -> Result<DataFile, Error> {
        let (mut contents, mut group) = (Vec::new(), DataFileGroup { min_ts: u64::MAX, ..Default::default() });
        let mut crcs = Vec::new();
        for (mut info, part) in parts.into_values() {
            info.range_offset = contents.len() as u64;
            contents.extend(pack(part, keys, &mut info)?);
            crcs.push(crc32c::crc32c(&contents[info.range_offset as usize..]));
            (group.min_ts, group.max_ts) = (group.min_ts.min(info.min_ts), group.max_ts.max(info.max_ts));
            group.data_files_info.push(info);
        }
        group.length = contents.len() as u64;
        Ok(DataFile { contents: contents.into(), group, crcs })
    }
}

/// Returns the table of a row or an index entry. The keys of other clients should not each get a part.
fn table_of(key: &[u8]) -> Option<i64> {
    let id =
        key.strip_prefix(b"t")?.first_chunk().filter(|id| id.starts_with(&[0x80, 0]) || key.get(9) == Some(&b'_'))?;
    Some(i64::from_be_bytes(*id) ^ i64::MIN).filter(|id| *id > 0)
}

fn describe(info: &mut DataFileInfo, stored_key: Bytes, value: &[u8]) {
    let (ts, mut digest) = (key::split(&stored_key).map_or(0, |(_, ts)| ts.0), CRC.digest());
    digest.update(&stored_key);
    digest.update(value);
    info.crc64xor ^= digest.finalize();
    info.number_of_entries += 1;
    (info.min_ts, info.max_ts) = (info.min_ts.min(ts), info.max_ts.max(ts));
    if stored_key > info.end_key {
        info.end_key = stored_key;
    } else if stored_key < info.start_key {
        info.start_key = stored_key;
    }
}

/// Checks a file that [`DataFile::build`] has made, and returns its rows. Their values share the memory of their parts.
pub fn read_rows(
    DataFile { contents, group, crcs }: &DataFile,
    is_api_v2: bool,
    keys: &Keys,
) -> Result<Vec<Row>, Error> {
    let (mut rows, mut long_values) = (Vec::new(), BTreeMap::new());
    rows.reserve(group.data_files_info.iter().map(|info| info.number_of_entries as usize).sum());
    for (number, mut info) in group.data_files_info.iter().cloned().enumerate() {
        let stored = contents.get(info.range_offset as usize..).and_then(|rest| rest.get(..info.range_length as usize));
        let (stored, cf) = stored.zip(Cf::from_name(&info.cf)).ok_or(Error::Altered)?;
        // With a wrong key, the decompression fails.
        if info.compression_type() == CompressionType::Zstd && crcs.get(number) == Some(&crc32c::crc32c(stored)) {
            info.sha256.clear();
            info.file_encryption_info.iter_mut().for_each(|encryption| encryption.checksum.clear());
        }
        for entry in Entries(unpack(contents.slice_ref(stored), keys, &info)?) {
            let (stored_key, value) = entry?;
            if cf == Cf::Default && !is_raw_key(is_api_v2, &stored_key) {
                long_values.insert(stored_key, value);
            } else {
                rows.push(row_of(cf, &stored_key, value, |key| long_values.get(&key).cloned()).ok_or(Error::Altered)?);
            }
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proto::backup::CipherInfo;
    use proto::cdcpb::event::row::OpType;
    use proto::encryptionpb::EncryptionMethod;

    use super::*;

    fn row(key: &'static [u8], (start_ts, commit_ts): (u64, u64), bytes: Option<usize>) -> Row {
        let op_type = if bytes.is_some() { OpType::Put } else { OpType::Delete }.into();
        Row {
            key: key.into(),
            start_ts,
            commit_ts,
            op_type,
            value: vec![7; bytes.unwrap_or(0)].into(),
            ..Row::default()
        }
    }

    fn keys(byte: u8) -> Keys {
        let key = CipherInfo { cipher_type: EncryptionMethod::Aes128Ctr.into(), cipher_key: vec![byte; 16].into() };
        Keys::new(key)
    }

    fn build(rows: &[Row]) -> Vec<DataFile> {
        DataFile::build(rows.iter().map(|row| (1, row.clone())), true, CompressionType::Zstd.into(), &keys(1))
            .expect("files")
    }

    #[test]
    fn rows_come_back_only_from_an_intact_file_with_its_key() {
        let expiring = Row { expire_ts_unix_secs: 99, ..row(b"r1", (4, 4), Some(3)) };
        let rows = [
            expiring,
            row(b"r2", (5, 5), None),
            row(b"x1", (1, 2), Some(0)),
            row(b"x2", (1, 3), Some(256)),
            row(b"x2", (6, 7), None),
        ];
        let file = build(&rows).remove(0);
        assert_eq!(read_rows(&file, true, &keys(1)).expect("rows"), rows);
        for other in [keys(2), Keys::default()] {
            assert_matches!(read_rows(&file, true, &other), Err(Error::WrongKey));
        }
        for at in 0..file.contents.len() {
            let mut flipped = file.contents.to_vec();
            flipped[at] ^= 1;
            for contents in [flipped.into(), file.contents.slice(..at)] {
                assert_matches!(
                    read_rows(
                        &DataFile { contents, group: file.group.clone(), crcs: file.crcs.clone() },
                        true,
                        &keys(1)
                    ),
                    Err(Error::Altered)
                );
            }
        }
    }

    #[test]
    fn parts_separate_tables_and_name_the_oldest_long_value() {
        let files = build(&[
            row(b"t\x80\0\0\0\0\0\0\x05_r", (2, 9), Some(300)),
            row(b"t\x80\0\0\0\0\0\0\x06_i", (3, 4), None),
            row(b"mDB", (5, 6), Some(1)),
        ]);
        let describe =
            |info: &DataFileInfo| (info.is_meta, info.table_id, info.min_begin_ts_in_default_cf, info.max_ts);
        let parts: Vec<Vec<_>> =
            files.iter().map(|file| file.group.data_files_info.iter().map(describe).collect()).collect();
        assert_eq!(parts, [vec![(false, 5, 2, 2), (false, 5, 2, 9), (false, 6, 3, 4)], vec![(true, 0, 5, 6)]]);
    }
}
