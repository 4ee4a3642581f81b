//! Tests of the translation of commands into requests.

use clap::Parser;

use super::*;

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: PdCommand,
}

fn request(command: &str, arguments: &str) -> Result<PdRequest> {
    Cli::try_parse_from(["ctl", command].into_iter().chain(arguments.split_whitespace()))?.command.into_request()
}

fn assert_requests(command: &str, cases: &[(&str, &str)]) {
    for (arguments, expected) in cases {
        let request = request(command, arguments).expect(arguments);
        assert_eq!(format!("{} {} {}", request.method, request.path, request.body.unwrap_or_default()), *expected);
    }
}

#[test]
fn commands_become_the_requests_of_pd_ctl() {
    let stores = [
        ("", "GET /stores null"),
        ("7", "GET /store/7 null"),
        ("7 label zone=a disk=", r#"POST /store/7/label {"disk":"","zone":"a"}"#),
        ("label 7 zone=a disk=", r#"POST /store/7/label {"disk":"","zone":"a"}"#),
        ("label 7 zone a host h", r#"POST /store/7/label {"host":"h","zone":"a"}"#),
        ("label 7 zone=a --rewrite", r#"POST /store/7/label?force=true {"zone":"a"}"#),
        ("label -f 7 zone=a", r#"POST /store/7/label?force=true {"zone":"a"}"#),
        ("label 7 zone --delete", r#"DELETE /store/7/label "zone""#),
        ("delete 7", "DELETE /store/7 null"),
        ("delete 7 force", "DELETE /store/7?force=true null"),
        ("cancel-delete 7", "POST /store/7/state?state=Up {}"),
        ("remove-tombstone", "DELETE /stores/remove-tombstone null"),
        ("weight 7 1 0.5", r#"POST /store/7/weight {"leader":1.0,"region":0.5}"#),
        ("limit", "GET /stores/limit null"),
        ("limit 7 30", r#"POST /store/7/limit {"rate":30.0}"#),
        ("limit all 30 add-peer", r#"POST /stores/limit {"rate":30.0,"type":"add-peer"}"#),
    ];
    assert_requests("store", &stores);
    let regions = [
        ("", "GET /regions null"),
        ("2", "GET /region/id/2 null"),
        ("key 612F00", "GET /region/key/a%2F%00 null"),
        ("key --format=raw a+b", "GET /region/key/a%2Bb null"),
        (r"keys --format encode t\200 u 5", "GET /regions/key?key=t%80&end_key=u&limit=5 null"),
        ("store 4 --type leader", "GET /regions/store/4?type=leader null"),
        ("keyspace id 3", "GET /regions/keyspace/id/3?limit=16 null"),
        ("check miss-peer", "GET /regions/check/miss-peer null"),
        ("check hist-size", "GET /regions/check/hist-size?bound=10 null"),
        ("topread", "GET /regions/readflow?limit=16 null"),
        ("topread 3", "GET /regions/readflow?limit=3 null"),
        ("topwrite query 3", "GET /regions/writequery?limit=3 null"),
        ("topsize 3", "GET /regions/size?limit=3 null"),
    ];
    assert_requests("region", &regions);
    let operators = [
        ("show admin", "GET /operators?kind=admin null"),
        ("list", "GET /operators null"),
        ("check 2", "GET /operators/2 null"),
        ("remove 2", "DELETE /operators/2 null"),
        ("add transfer-leader 2 3", r#"POST /operators {"name":"transfer-leader","region_id":2,"to_store_id":3}"#),
        ("add remove-peer 2 3", r#"POST /operators {"name":"remove-peer","region_id":2,"store_id":3}"#),
        (
            "add transfer-region 2 3 4",
            r#"POST /operators {"name":"transfer-region","region_id":2,"to_store_ids":[3,4]}"#,
        ),
        (
            "add split-region 2 usekey 7a",
            r#"POST /operators {"keys":["7a"],"name":"split-region","policy":"usekey","region_id":2}"#,
        ),
    ];
    assert_requests("operator", &operators);
    let members = [
        ("", "GET /members null"),
        ("add http://h:1", r#"POST /members {"url":"http://h:1"}"#),
        ("delete name pd-2", "DELETE /members/name/pd-2 null"),
        ("delete id 17", "DELETE /members/id/17 null"),
        ("leader transfer pd-1", "POST /leader/transfer/pd-1 {}"),
    ];
    assert_requests("member", &members);
    let schedulers = [
        ("show --status paused", "GET /schedulers?status=paused null"),
        ("add evict-leader-scheduler 3", r#"POST /schedulers {"name":"evict-leader-scheduler","store_id":3}"#),
        ("remove evict-leader-scheduler-3", "DELETE /schedulers/evict-leader-scheduler-3 null"),
        (
            "add scatter-range-scheduler 61 62ff t",
            r#"POST /schedulers {"end_key":"%62%FF","name":"scatter-range-scheduler","range_name":"t","start_key":"%61"}"#,
        ),
        ("config grant-leader-scheduler", "GET /scheduler-config/grant-leader-scheduler/list null"),
        ("config x set batch 2", r#"POST /scheduler-config/x/config {"batch":2.0}"#),
        ("resume all", r#"POST /schedulers/all {"delay":0}"#),
    ];
    assert_requests("scheduler", &schedulers);
    let settings = [
        ("set max-replicas 5", r#"POST /config {"max-replicas":5}"#),
        ("set max-store-down-time 10m", r#"POST /config {"max-store-down-time":"10m"}"#),
        ("set location-labels zone,host", r#"POST /config {"location-labels":"zone,host"}"#),
    ];
    assert_requests("config", &settings);
}

#[test]
fn malformed_commands_are_rejected() {
    for (command, cases) in [
        ("store", "nonsense, delete, delete x, delete 7 now, 7 label, 7 label zone, label zone=a, 7 8"),
        ("store", "7 list, 7 delete 8, weight 7 1, limit 7, limit 7 nan, limit some 1, limit 7 1 add-peer 2"),
        ("operator", "add, add fly 2, add transfer-leader 2, add transfer-region 2, add add-peer a 2, remove"),
        ("operator", "add split-region 2 usekey, add split-region 2 scan 7a, add split-region 2 7a"),
        ("store", "label 7, label 7 zone, label 7 zone=a host, label 7 a b --delete, label 7 a=b -d -r"),
        ("region", "2 scan, key, key 6, key zz, check fine, check miss-peer 1, topread many, topread 3 4"),
        ("scheduler", "pause all soon, show --status tired, add balance-range-scheduler, config x set batch"),
        ("scheduler", "add scatter-range 6 7 t, add grant-leader-scheduler one, add grant-leader-scheduler 1 2"),
        ("member", "delete pd-1, delete id pd-1, leader"),
        ("config", "set max-replicas, show nonsense"),
    ] {
        for arguments in cases.split(", ") {
            assert!(request(command, arguments).is_err(), "{command} {arguments}");
        }
    }
}
