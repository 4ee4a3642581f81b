//! Rows, index entries and results, checked against bytes that TiDB produced.

use coprocessor::DAG;
use proto::coprocessor::{KeyRange, Request};
use proto::tipb::{ColumnInfo, DagRequest, EncodeType};
use test_plans::Cell::{Int, Null};
use test_plans::*;

use crate::support::{data_of, error_of, rows_of, run, select, unhex};

/// The collation -46 is `utf8mb4_bin`, and -45 is `utf8mb4_general_ci`.
fn text_column(id: i64, collation: i32) -> ColumnInfo {
    ColumnInfo { collation, ..column(id, TEXT) }
}

/// `(1, -2, -12.5, 'a ', '2024-01-02 03:04:05.678', NULL)` at +01:00. In version 1, the second column is NULL.
#[test]
fn rows_of_both_versions_give_chunks_and_datums() {
    let v2 = "80 00 0400 0000 02030405 0100 0600 0800 1000 fe 06027ff3cd 6120 70580a052144b219";
    let v1 = "0806 0606027ff3cd 0808 02046120 080a 09f0b0a9a8908491d919";
    // The type code 3 is INT, and 7 is TIMESTAMP.
    let columns = [
        handle_column(),
        column(2, 3),
        ColumnInfo { column_len: 6, decimal: 2, ..column(3, DECIMAL) },
        text_column(4, -46),
        ColumnInfo { decimal: 3, ..column(5, 7) },
        column(6, 3),
    ];
    let null = "01000000 01000000 00 0000000000000000";
    for (row, chunk_n, datum_n) in [(v2, "01000000 00000000 feffffffffffffff", "0803"), (v1, null, "00")] {
        let store = Store::from_iter([(row_key(1), unhex(row))]);
        let output = |offsets: &[u32], encode_type: EncodeType| {
            let plan = DagRequest {
                output_offsets: offsets.to_vec(),
                encode_type: encode_type.into(),
                time_zone_offset: 3600,
                ..dag(vec![table_scan(&columns, &[], false)], 0)
            };
            data_of(&run(&store, &request(DAG, &plan), 256))
        };
        let chunk = |offsets| output(offsets, EncodeType::TypeChunk);
        assert_eq!(chunk(&[1]), unhex(chunk_n));
        assert_eq!(chunk(&[3]), unhex("01000000 00000000 0000000000000000 0200000000000000 6120"));
        assert_eq!(chunk(&[4, 5]), unhex(&format!("01000000 00000000 0787a5053144a01f {null}")));
        // The count of digits before the point may include leading zeros.
        let mut decimal = chunk(&[2]);
        assert!((2..=9).contains(&decimal.remove(8)));
        assert_eq!(decimal, [unhex("01000000 00000000 020201 0c000000 0065cd1d"), vec![0; 28]].concat());
        let datums = unhex(&format!("0802 {datum_n} 02046120 09f0b0a9a8908491d919 00"));
        assert_eq!(output(&[0, 1, 3, 4, 5], EncodeType::TypeDefault), datums);
    }
}

#[test]
fn chunks_of_json_hybrids_and_floats() {
    let json = "01 01000000 21000000 130000000100 0314000000 6b 01000000 0d000000 0401000000";
    let named = |tp| ColumnInfo { elems: vec!["x".into(), "y".into()], ..column(2, tp) };
    let variable = |data: &str| format!("0000000000000000 {:02x}00000000000000 {data}", unhex(data).len());
    // The types are JSON, ENUM, SET, BIT(10), FLOAT, DOUBLE, TINYINT UNSIGNED and TIME.
    for (column, stored, expected) in [
        (column(2, 245), json, variable(json)),
        (named(247), "02", variable("0200000000000000 79")),
        (named(248), "03", variable("0300000000000000 782c79")),
        (ColumnInfo { column_len: 10, ..column(2, 16) }, "0102", variable("0201")),
        (column(2, 4), "bff8000000000000", "0000c03f".into()),
        (column(2, 5), "bff8000000000000", "000000000000f83f".into()),
        (ColumnInfo { flag: 32, ..column(2, 1) }, "ff", "ff00000000000000".into()),
        (column(2, 11), "ff", "ffffffffffffffff".into()),
    ] {
        let store = Store::from_iter([(row_key(1), row_v2(&[(2, Cell::Text(unhex(stored)))], false))]);
        let plan = dag(vec![table_scan(&[column], &[], false)], 1);
        let plan = DagRequest { encode_type: EncodeType::TypeChunk.into(), ..plan };
        assert_eq!(data_of(&run(&store, &request(DAG, &plan), 256)), unhex(&format!("01000000 00000000 {expected}")));
    }
}

#[test]
fn a_column_comes_from_the_row_then_the_handle_then_the_default() {
    let key = |name| common_key(&[Int(-5), Cell::text(name)]);
    let store = Store::from_iter([
        (key("a"), row_v1(&[])),
        (key("b"), row_v2(&[(2, Cell::text("B")), (300, Int(1 << 40))], true)),
        (key("c"), row_v2(&[(300, Null)], true)),
        (key("d"), [row_v2(&[(4, Int(4))], false), vec![0, 1, 2, 3, 4]].concat()),
    ]);
    let with_default = ColumnInfo { default_val: Int(9).datum().into(), ..column(300, INT) };
    // The column id -3 asks for the id of the table or partition.
    let columns = [column(1, INT), column(2, TEXT), with_default, column(4, INT), column(-3, INT)];
    let row = |name, third, fourth| vec![Int(-5), Cell::text(name), third, fourth, Int(TABLE)];
    let expected =
        [row("a", Int(9), Null), row("B", Int(1 << 40), Null), row("c", Null, Null), row("d", Int(9), Int(4))];
    assert_eq!(select(&store, &dag(vec![table_scan(&columns, &[1, 2], false)], 5)), expected);
    // The flag 1 is NOT NULL.
    let required = [ColumnInfo { flag: 1, ..column(4, INT) }];
    assert!(error_of(&store, &dag(vec![table_scan(&required, &[1, 2], false)], 1)).contains("NOT NULL column 4"));
}

#[test]
fn every_layout_of_index_values() {
    let (text, minus_two, one) = (Cell::text, "037ffffffffffffffe", "038000000000000001");
    let int = vec![column(2, INT), handle_column(), column(-3, INT)];
    let string = vec![text_column(4, -46), handle_column()];
    let common = vec![text_column(2, -45), text_column(1, -46)];
    let numbers = vec![column(2, INT), column(1, INT)];
    let (a, b) = ("016100000000000000f8", "010042000000000000f9");
    let restored = "8000020000000102010002000162";
    let in_partition = |id| vec![Int(-2), Int(1), Int(id)];
    // Each case has the scanned columns, the key after the index's prefix, the index value and the expected row.
    let cases = [
        (&int, minus_two.into(), "0000000000000001".into(), in_partition(TABLE)),
        (&int, minus_two.into(), "0000000000000001 31".into(), in_partition(TABLE)),
        (&int, format!("{minus_two} {one}"), "30".into(), in_partition(TABLE)),
        (&int, format!("00 {one}"), "31".into(), vec![Null, Int(1), Int(TABLE)]),
        (&int, minus_two.into(), "08 7e8000000000000009 0000000000000001".into(), in_partition(9)),
        (&int, format!("{minus_two} {one}"), "00 7e8000000000000009".into(), in_partition(9)),
        (&string, format!("{a} {one}"), "00 8000010000000402006120".into(), vec![text("a "), Int(1)]),
        (&string, a.into(), "09 8000010000000402006120 0000000000000001 31".into(), vec![text("a "), Int(1)]),
        (&common, b.into(), format!("007d01 7f000a{a} {restored}"), vec![text("b"), text("a ")]),
        (&common, format!("{b} {a}"), format!("007d01 {restored}"), vec![text("b"), text("a ")]),
        (&numbers, format!("{minus_two} {one}"), "007d01".into(), vec![Int(-2), Int(1)]),
        (&numbers, minus_two.into(), format!("00 7f0009{one}"), vec![Int(-2), Int(1)]),
    ];
    for (columns, key, value, expected) in cases {
        let (key, value): (String, String) = (key, value);
        let store = Store::from_iter([([index_key(&[]), unhex(&key)].concat(), unhex(&value))]);
        let primary: &[i64] = if columns[1].pk_handle { &[] } else { &[1] };
        let plan = dag(vec![index_scan(columns, primary, false)], columns.len() as u32);
        assert_eq!(select(&store, &plan), [expected], "{key} {value}");
    }
}

#[test]
fn a_range_to_a_keys_successor_is_a_prefix_unless_the_key_is_whole() {
    let entries = [(3, 1), (3, 2), (4, 3)].map(|(value, handle)| [Int(value), Int(handle)]);
    let indexed = Store::from_iter(entries.iter().map(|cells| (index_key(cells), b"0".to_vec())));
    let clustered = Store::from_iter(entries.iter().map(|cells| (common_key(cells), row_v1(&[]))));
    let columns = [column(2, INT), column(3, INT)];
    for (store, scan, key) in [
        (indexed, index_scan(&columns, &[], false), index_key as fn(&[Cell]) -> Vec<u8>),
        (clustered, table_scan(&columns, &[2, 3], false), common_key as fn(&[Cell]) -> Vec<u8>),
    ] {
        let ranges = vec![KeyRange { start: key(&[Int(3)]).into(), end: key(&[Int(4)]).into() }];
        let response = run(&store, &Request { ranges, ..request(DAG, &dag(vec![scan], 2)) }, 256);
        assert_eq!(rows_of(&response, 2), entries[..2]);
    }
}
