//! The rules of the cluster facts: who may start, and which of two records wins.

use std::assert_matches;

use pd_client::{
    AbsentKeys, Applicant, AuthorizationMode, ClusterFacts, DataFormat, Fact, FactConflict, FactsRecord, Past,
    ServerNames,
};
use serde_json::json;

const DAY_MS: u64 = 86_400_000;
const DEFAULTS: ClusterFacts =
    ClusterFacts { gc_life_time_ms: DAY_MS, entry_bytes_max: 8 << 20, ..ClusterFacts::WEAKEST };
const STRONG: ClusterFacts = ClusterFacts {
    format: DataFormat::V1,
    authorization: AuthorizationMode::Enforce,
    is_encrypted: true,
    gc_life_time_ms: 30 * DAY_MS,
    entry_bytes_max: 64 << 20,
};
const ALL_ABSENT: AbsentKeys = AbsentKeys {
    api_version: true,
    enable_ttl: true,
    authorization_mode: true,
    encryption_method: true,
    gc_life_time: true,
    entry_max_size: true,
};

fn applicant(own: ClusterFacts, absent: AbsentKeys, past: Past) -> Applicant {
    Applicant { own, absent, past, has_master_key: true, has_tls: true }
}

#[test]
fn absent_keys_inherit_unless_a_key_or_a_certificate_is_missing() {
    let (new, cluster) =
        (applicant(DEFAULTS, ALL_ABSENT, Past::New), ClusterFacts { format: DataFormat::V2, ..STRONG });
    assert_eq!(new.admit(&cluster), Ok(cluster));
    assert_eq!(new.admit(&ClusterFacts::WEAKEST), Ok(ClusterFacts::WEAKEST));
    assert_eq!(Applicant { has_master_key: false, ..new }.admit(&cluster), Err(FactConflict::NoMasterKey));
    assert_matches!(Applicant { has_tls: false, ..new }.admit(&cluster), Err(FactConflict::NoTls(_)));
}

#[test]
fn only_a_member_that_has_never_had_a_protection_starts_without_it() {
    for fact in Fact::PROTECTIONS {
        let mut own = STRONG;
        own.take(fact, &DEFAULTS);
        let admit = |past| applicant(own, AbsentKeys::default(), past).admit(&STRONG);
        for past in [Past::New, Past::Had(STRONG)] {
            let refusal = admit(past).expect_err("it is weaker").to_string();
            assert!(refusal.contains(fact.keys()) && refusal.contains(&format!("set {fact} {}`", own.show(fact))));
        }
        assert_eq!([Past::Unknown, Past::Had(own)].map(admit), [Ok(own), Ok(own)]);
        assert_eq!(applicant(own, AbsentKeys::default(), Past::Had(STRONG)).admit(&own), Ok(own));
    }
}

#[test]
fn a_given_key_contradicts_another_format() {
    use DataFormat::{V1, V1Ttl, V2};
    let version = AbsentKeys { api_version: false, ..ALL_ABSENT };
    let ttl = AbsentKeys { enable_ttl: false, ..ALL_ABSENT };
    for (absent, own, allowed) in [
        (version, V1, [true, true, false]),
        (version, V2, [false, false, true]),
        (ttl, V1, [true, false, true]),
        (ttl, V1Ttl, [false, true, true]),
    ] {
        let new = applicant(ClusterFacts { format: own, ..DEFAULTS }, absent, Past::New);
        let admitted = [V1, V1Ttl, V2].map(|format| new.admit(&ClusterFacts { format, ..DEFAULTS }).is_ok());
        assert_eq!(admitted, allowed, "{own} {absent:?}");
    }
}

#[test]
fn a_command_outlasts_earlier_ones_that_pd_has_lost() {
    let [mut lost, mut forced] = [(); 2].map(|()| FactsRecord::new(7, STRONG));
    for now_ms in [1000, 2000] {
        lost.set(Fact::GcLifeTime, &DEFAULTS, now_ms);
    }
    forced.set(Fact::GcLifeTime, &STRONG, 3000);
    assert_eq!(forced.join(&lost).facts, STRONG);
}

#[test]
fn only_a_command_lowers_a_fact_whichever_copy_is_older() {
    let (weak, strong) = (FactsRecord::new(7, DEFAULTS), FactsRecord::new(7, STRONG));
    let mut lowered = strong.clone();
    lowered.set(Fact::Encryption, &DEFAULTS, 1000);
    lowered.set_names(ServerNames { nodes: vec!["node".into()], admins: vec!["root".into()] });
    assert_eq!(lowered.facts, ClusterFacts { is_encrypted: false, ..STRONG });
    let mut raised = lowered.clone();
    raised.facts.raise(&STRONG);
    let history = [weak, strong, lowered, raised];
    for (at, newer) in history.iter().enumerate() {
        for older in &history[..at] {
            assert_eq!([&older.clone().join(newer), &newer.clone().join(older)], [newer; 2]);
        }
    }
}

#[test]
fn released_members_give_their_common_format_and_their_strongest_values() {
    let config = json!({
        "storage": { "api-version": 1, "enable-ttl": true },
        "security": { "authorization": { "mode": "log" }, "encryption": { "data-encryption-method": "sm4-ctr" } },
        "basalt": { "gc-life-time": "0ms" },
        "raftstore": { "raft-entry-max-size": "1MiB" },
    });
    let odd = ClusterFacts::from_config(&config).expect("it has a format");
    assert_eq!(Fact::ALL.map(|fact| odd.show(fact)), ["V1TTL", "log", "on", "0s", "1MiB"]);
    let cluster = ClusterFacts::of_members(&[odd, DEFAULTS, DEFAULTS]).expect("there are members");
    assert_eq!(Fact::ALL.map(|fact| cluster.show(fact)), ["V1", "log", "on", "0s", "8MiB"]);
}

#[test]
fn format_1_is_readable_and_later_formats_are_not() {
    let text = r#"{"format":1,"state":{"cluster_id":7,"facts":{"format":"V1TTL","authorization":"enforce","is_encrypted":true,"gc_life_time_ms":2592000000,"entry_bytes_max":67108864},"commands":{"gc-life-time":2},"names":{"nodes":["node"],"admins":["root"]},"name_changes":1}}"#;
    let record = FactsRecord::decode(text.as_bytes()).expect("format 1");
    assert_eq!(record.facts, ClusterFacts { format: DataFormat::V1Ttl, ..STRONG });
    assert_eq!(record.encode(), text.as_bytes());
    assert!(FactsRecord::decode(text.replace(r#""format":1"#, r#""format":2"#).as_bytes()).is_err());
}
