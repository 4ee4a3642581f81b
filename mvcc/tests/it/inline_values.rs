//! Values in write records beyond TiKV's 255 bytes. The tests of scans and backups draw them too.

use bytes::Bytes;
use mvcc::txn::{ReadOptions, Reader, Scan, ScanRequest, Sweep, TimeStamp, WriteKind, WriteRecord, command, key};
use mvcc::{Cf, Modify};
use proto::kvrpcpb as kv;

use crate::txn_support::Region;

#[test]
fn an_inline_value_has_one_stored_form() {
    let record = WriteRecord::new(WriteKind::Put, TimeStamp(5), Some(vec![7; 256].into()));
    let stored = |head: &[u8], len, tail: &[u8]| Bytes::from([head, &vec![7; len], tail].concat());
    assert_eq!(record.encode(), stored(b"P\x05V\x80\x04", 256, b""));
    let with_source = WriteRecord::decode(&stored(b"P\x05V\x80\x04", 256, b"S\x01"));
    assert_eq!(with_source, Ok(WriteRecord { txn_source: 1, ..record }));
    for malformed in [
        stored(b"P\x05V\x80\x04", 255, b""),
        stored(b"P\x05V\xfe\x03", 255, b""),
        stored(b"D\x05V\x80\x04", 256, b""),
        stored(b"P\x05V\x80\x04", 256, b"v\0"),
    ] {
        assert!(WriteRecord::decode(&malformed).is_err() && WriteRecord::decode_without_value(&malformed).is_err());
    }
}

#[test]
fn only_a_one_phase_commit_within_the_limit_is_inline_and_clients_see_no_difference() {
    // A low `max_commit_ts` forces a fallback to 2PC.
    for (len, try_one_pc, max_commit_ts, long_values) in
        [(256, true, 0, 0), (4096, true, 0, 0), (4097, true, 0, 1), (256, false, 0, 1), (256, true, 1, 1)]
    {
        let mutations = vec![kv::Mutation { key: "k".into(), value: vec![1; len].into(), ..Default::default() }];
        let request =
            kv::PrewriteRequest { mutations, start_version: 5, try_one_pc, max_commit_ts, ..Default::default() };
        let [inline, plain] = [4096, 0].map(|limit| {
            let mut region = Region::default();
            let checked = command::prewrite(&Reader::new(&region.view()), &request).expect("readable");
            region.change(&checked.with_inline_values(limit).finish(TimeStamp::ZERO).plan.changes);
            (region.cfs()[Cf::Default.index()].len(), command::mvcc_by_key(&Reader::new(&region.view()), &"k".into()))
        });
        assert_eq!(inline, (long_values, plain.1), "{len} bytes");
    }
}

#[test]
fn large_records_shorten_the_steps_that_return_no_value() {
    let mut region = Region::default();
    let value = WriteRecord::new(WriteKind::Put, TimeStamp(1), Some(vec![0; 4096].into())).encode();
    let put = |number| Modify::Put {
        cf: Cf::Write,
        key: key::versioned(&key::encode(&[number]), TimeStamp(2)),
        value: value.clone(),
    };
    region.change(&Vec::from_iter((0..200).map(put)));
    for (key_only, ts, reverse) in [(true, 2, false), (true, 2, true), (false, 1, false)] {
        let request = ScanRequest { key_only, reverse, limit: 1000, ..Default::default() };
        let mut scan = Scan::new(request, ReadOptions { ts: TimeStamp(ts), ..Default::default() }, b"", b"");
        scan.step(&region.view(), 256).expect("readable");
        assert!(scan.stats().entries_visited <= 32, "{:?}", scan.stats());
    }
    let mut sweep = Sweep::new(TimeStamp(9), b"", b"");
    sweep.step_within(&region.view(), 256, 10 * 4096).expect("readable");
    assert_eq!((sweep.stats().records, sweep.stats().inline_bytes), (10, 10 * 4096));
}
