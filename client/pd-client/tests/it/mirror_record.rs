//! The stored form of a mirror's record, and its notices.

use base::{LOGICAL_BITS, Prng};
use bytes::Bytes;
use pd_client::MirrorRole::{self, Fenced, Independent, Primary, Rewinding, Standby, Trial};
use pd_client::{MirrorPeer, MirrorRecord, StoredRange};

/// A record of format 1 with every field.
const STORED: &str = r#"{"format":1,"record":{"role":"rewinding","next_role":"standby","generation":3,"epoch":2,
    "peer":{"cluster_id":18446744073709551615,"endpoints":"a:2379"},"awaits_stores":true,"stopped_stores":[4],
    "fence_ms":5,"frontier":6,"checkpoint":7,"pending":[["00ff",""]],"is_first_copy":true,"complete_from":8,
    "readable_from":9,"skipped":[[10,11]],"own_ts":12,"last_commit":13,"promoted_at":14,"opened_at":15,"gc_hold_s":16,
    "has_tidb":true,"runner":17,"heartbeat":18,"copied_regions":[19,20],"verified_at":21,"verified_stores":22,
    "holes":[{"range":["01","02"],"after":24,"before":25,"is_removal":true}],"removals":[["03",""]],"removals_ts":26,
    "doubts":[{"cause":"DDL job 1","since":27,"ranges":[["04","06"]],"pending":[["05","06"]],"is_running":true}],
    "follows_ddl":true,"watched_until":28,"foreign":{"first":29,"last":30},"peer_revision":31,"replay_from":32,
    "closed_at":33,"verified_ms":34,"verified_until_s":23,"obstacle":"a lock"}}"#;

fn range(start: &[u8], end: &[u8]) -> StoredRange {
    StoredRange { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) }
}

#[test]
fn every_field_of_a_stored_record_is_read_and_written_back() {
    let record = MirrorRecord::decode(STORED.as_bytes()).expect("valid");
    assert_eq!((record.role, record.next_role, record.peer.cluster_id), (Rewinding, Standby, u64::MAX));
    assert_eq!(record.pending, [range(b"\x00\xff", b"")]);
    let encoded = MirrorRecord { revision: 99, ..record.clone() }.encode();
    assert_eq!(MirrorRecord::decode(&encoded), Ok(record), "the revision is not stored");
    let [old, new] = [STORED.as_bytes(), &encoded[..]]
        .map(|json| serde_json::from_slice::<serde_json::Value>(json).expect("JSON")["record"].clone());
    for (field, value) in old.as_object().expect("an object") {
        assert_eq!(new[field], *value, "{field}");
    }
}

#[test]
fn a_copy_is_complete_up_to_its_oldest_doubt() {
    let record = MirrorRecord { frontier: 40, ..MirrorRecord::decode(STORED.as_bytes()).expect("valid") };
    let kinds: Vec<_> = record.notices(0).into_iter().map(|notice| notice.kind).collect();
    assert_eq!(kinds, ["mirror-foreign-commits", "mirror-incomplete"]);
    assert_eq!((record.complete_at(), MirrorRecord { doubts: Vec::new(), ..record }.complete_at()), (27, 40));
}

#[test]
fn missing_fields_are_defaults_and_unknown_ones_are_ignored() {
    let record = MirrorRecord::decode(br#"{"format":1,"record":{"role":"trial","verified_schema":"22"}}"#);
    assert_eq!(record, Ok(MirrorRecord { role: Trial, ..MirrorRecord::default() }));
}

#[test]
fn other_formats_and_invalid_records_are_refused() {
    for (stored, expected) in [
        (r#"{"format":2,"record":[]}"#, "needs a later release"),
        (r#"{"format":1,"record":{"role":"witness"}}"#, "unreadable"),
        (r#"{"format":1,"record":{"pending":[["0g",""]]}}"#, "unreadable"),
        ("", "unreadable"),
    ] {
        assert!(MirrorRecord::decode(stored.as_bytes()).is_err_and(|error| error.contains(expected)), "{stored}");
    }
}

#[test]
fn notices_follow_the_role_and_the_lag() {
    let (ts, peer) = (1_000 << LOGICAL_BITS, MirrorPeer { cluster_id: 1, endpoints: "other:2379".into() });
    type Case<'a> = (MirrorRole, u64, u64, &'a [(&'a str, bool)]);
    let cases: [Case<'_>; 9] = [
        (Independent, ts, 600_000, &[]),
        (Standby, ts, 59_999, &[]),
        (Standby, ts, 60_000, &[("mirror-lags", true)]),
        (Primary, ts, 60_000, &[("mirror-lags", true)]),
        (Standby, 0, 0, &[("mirror-copying", false)]),
        (Standby, 0, 60_000, &[("mirror-copying", false), ("mirror-lags", true)]),
        (Fenced, ts, 0, &[("mirror-fenced", false)]),
        (Fenced, ts, 60_000, &[("mirror-fenced", false), ("mirror-lags", true)]),
        (Trial, ts, 600_000, &[("mirror-trial", false)]),
    ];
    for (role, frontier, lag_ms, expected) in cases {
        let record = MirrorRecord { role, frontier, checkpoint: ts, peer: peer.clone(), ..MirrorRecord::default() };
        let notices = record.notices(1_000 + lag_ms);
        let found: Vec<_> = notices.iter().map(|notice| (notice.kind.as_str(), notice.is_problem)).collect();
        assert_eq!(found, expected, "{role} {frontier} {lag_ms}");
    }
    let record = MirrorRecord { role: Standby, frontier: ts, peer, obstacle: "a lock".into(), ..Default::default() };
    assert!(record.notices(91_000)[0].message.ends_with("with other:2379 is 90 s behind: a lock"));
    assert!(record.notices(0).is_empty(), "a clock behind the frontier means no lag");
}

#[test]
fn widening_cuts_the_start_and_rounds_the_end_up() {
    assert_eq!(range(b"abc", b"abd").widened(3), range(b"abc", b"abd"));
    assert_eq!(range(b"abc", b"abd").widened(2), range(b"ab", b"ac"));
    assert_eq!(range(b"a", b"a\xff\x01").widened(2), range(b"a", b"b"));
    assert_eq!(range(b"a", b"\xff\xff\x01").widened(2), range(b"a", b""));
    assert_eq!(range(b"abc", b"").widened(2), range(b"ab", b""));
}

#[test]
fn a_widened_range_is_short_and_covers_the_original() {
    let mut prng = Prng::new(1);
    for _ in 0..2_000 {
        let mut key = || (0..prng.below(6)).map(|_| [0, 254, 255][prng.below(3) as usize]).collect::<Vec<u8>>();
        let (narrow, bytes) = (range(&key(), &key()), prng.below(5) as usize);
        let wide = narrow.clone().widened(bytes);
        let covers_end = wide.end.is_empty() || (!narrow.end.is_empty() && wide.end >= narrow.end);
        assert!(wide.start <= narrow.start && covers_end, "{narrow:?} {wide:?}");
        assert!(wide.start.len().max(wide.end.len()) <= bytes, "{narrow:?} {wide:?}");
    }
}
