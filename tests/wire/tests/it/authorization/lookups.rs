//! An index lookup reads no row that its user may not.

use prost::Message as _;
use proto::coprocessor::{KeyRange, Request};
use proto::kvrpcpb as kv;
use proto::tikvpb::TikvClient;
use proto::tipb::SelectResponse;
use test_plans::*;

use super::site::{Site, cx, run};

/// A table whose prefix is text.
const PREFIX: &str = "t12345678";

#[test]
fn a_reader_of_an_index_alone_gets_only_its_entries() {
    run(async || {
        let site = Site::start("enforce", 1, 1, 1);
        site.administer(&[
            &format!("auth role grant table readwrite --prefix {PREFIX}"),
            &format!("auth role grant index read --prefix {PREFIX}_i"),
            "auth user add ann table",
            "auth user add reader index",
        ]);
        let key = |rest: &[&[u8]]| [PREFIX.as_bytes(), &rest.concat()].concat().into();
        let put = |key, value: Vec<u8>| kv::Mutation { key, value: value.into(), ..Default::default() };
        let mutations = vec![
            put(key(&[b"_i", &ordered(1), &Cell::Int(1).key_datum()]), b"0".into()),
            put(key(&[b"_r", &ordered(1)]), row_v2(&[(2, Cell::text("secret"))], false)),
        ];
        let (primary_lock, start_version) = (mutations[0].key.clone(), site.timestamp().await);
        let (context, try_one_pc) = (site.context(), true);
        let write =
            kv::PrewriteRequest { context, mutations, primary_lock, start_version, try_one_pc, ..Default::default() };
        let written = TikvClient::new(site.node("ann")).kv_prewrite(cx(), &write).await.expect("a response");
        assert!(written.one_pc_commit_ts > 0, "{written:?}");

        let rows = table_scan(&[column(2, TEXT)], &[], false);
        let mut plan = lookup(vec![index_scan(&[handle_column()], &[], false)], 0, vec![rows], 1);
        plan.executors[1].tbl_scan.get_or_insert_default().table_id = i64::from_be_bytes(*b"12345678") ^ i64::MIN;
        let ranges = vec![KeyRange { start: key(&[b"_i"]), end: key(&[b"_j"]) }];
        let request =
            Request { context: site.context(), start_ts: site.timestamp().await, ranges, ..index_request(&plan) };
        for (user, expected) in [("ann", (1, 0)), ("reader", (0, 1))] {
            let response = TikvClient::new(site.node(user)).coprocessor(cx(), &request).await.expect("a response");
            let select = SelectResponse::decode(response.data).expect("a result");
            assert_eq!((select.chunks.len(), select.intermediate_outputs[0].chunks.len()), expected, "{user}");
        }
    });
}
