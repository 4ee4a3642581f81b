//! The names of the metadata files of a task of `br`, which are TiKV's.
//!
//! BR decides by such a name whether it reads the file, so the name's period must cover every entry of the flush. Older
//! releases of BR, and any release for a name of another form, read the file regardless.

use crate::{Flush, METADATA_DIR};

/// The flag of a flush without changes of TiDB's schema.
const NO_SCHEMA_DATA: u64 = 1;

/// Returns the path of a flush's metadata. `flush_ts` is a new timestamp from PD, which makes the name unique and sorts
/// it after the store's earlier ones.
pub fn br_metadata_path(flush_ts: u64, store: u64, flush: &Flush) -> String {
    let ((min_ts, max_ts), parts) = (flush.period(), flush.file_groups.iter().flat_map(|file| &file.data_files_info));
    let min_start_ts = parts.clone().map(|part| part.min_begin_ts_in_default_cf).fold(min_ts, u64::min);
    let flags = if parts.clone().any(|part| part.is_meta) { 0 } else { NO_SCHEMA_DATA };
    format!(
        "{METADATA_DIR}{flush_ts:016X}{store:016X}-d{min_start_ts:016X}l{min_ts:016X}u{max_ts:016X}p{flags:016X}.meta"
    )
}

#[cfg(test)]
mod tests {
    use base::Prng;
    use proto::cdcpb::event::Row;
    use proto::cdcpb::event::row::OpType;

    use super::*;
    use crate::{DataFile, FlushId, Keys, MetadataName};

    fn put(key: &[u8], (start_ts, commit_ts): (u64, u64), bytes: usize) -> Row {
        let (key, value) = (key.to_vec().into(), vec![7; bytes].into());
        Row { key, start_ts, commit_ts, op_type: OpType::Put.into(), value, ..Row::default() }
    }

    /// Makes data files of three rows each, which come from two regions.
    fn flush_of(rows: &[Row]) -> Flush {
        let build = |rows: &[Row]| {
            let rows = rows.iter().map(|row| (row.commit_ts % 2, row.clone()));
            DataFile::build(rows, false, 0, &Keys::default()).expect("files")
        };
        Flush { file_groups: rows.chunks(3).flat_map(build).map(|file| file.group).collect(), ..Flush::default() }
    }

    #[test]
    fn the_name_has_the_form_that_br_parses() {
        let path = br_metadata_path(0xABC, 42, &flush_of(&[put(b"a", (10, 11), 1), put(b"b", (12, 255), 1)]));
        let name =
            "0000000000000ABC000000000000002A-d000000000000000Al000000000000000Bu00000000000000FFp0000000000000001";
        assert_eq!(path, format!("v1/backupmeta/{name}.meta"));
        // The truncation of a native log must not take the file for one of its own.
        assert_eq!((FlushId::of(&path), MetadataName::parse(&path)), (None, None));
    }

    #[test]
    fn the_name_has_the_bounds_of_all_rows() {
        const KEYS: [&[u8]; 4] = [b"mDB", b"t\x80\0\0\0\0\0\0\x05_r", b"t\x80\0\0\0\0\0\0\x06_i", b"other"];
        for seed in 0..500 {
            let rng = &mut Prng::new(seed);
            let count = 1 + rng.below(10);
            let row = |_| {
                let (key, start_ts) = (KEYS[rng.below(4) as usize], 1 + rng.below(100));
                let row = put(key, (start_ts, start_ts + rng.below(50)), [1, 300][rng.below(2) as usize]);
                if rng.one_in(4) { Row { op_type: OpType::Delete.into(), value: "".into(), ..row } } else { row }
            };
            let rows: Vec<Row> = (0..count).map(row).collect();
            let path = br_metadata_path(1000, 1, &flush_of(&rows));
            let (_, tags) = path.split_once('-').expect("two parts");
            let found = [0, 1, 2, 3].map(|index| u64::from_str_radix(&tags[17 * index + 1..][..16], 16).ok());
            // A long value is stored under the start timestamp.
            let lowest_stored = |row: &Row| if row.value.len() > 255 { row.start_ts } else { row.commit_ts };
            let expected = [
                rows.iter().map(|row| row.start_ts).min(),
                rows.iter().map(lowest_stored).min(),
                rows.iter().map(|row| row.commit_ts).max(),
                Some(rows.iter().all(|row| row.key != KEYS[0]).into()),
            ];
            assert_eq!(found, expected, "seed {seed}");
        }
    }
}
