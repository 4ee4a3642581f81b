//! The stock Rust client, with a grant on a prefix.

use tikv_client::{CheckLevel, Config, RawClient, TransactionClient, TransactionOptions};

use super::site::{Site, is_refusal};
use crate::common::block_on;

#[test]
fn the_rust_client_works_inside_its_grant_and_gets_errors_outside() {
    let site = Site::start("enforce", 1, 1, 1);
    site.administer(&["auth role grant own readwrite --prefix a", "auth user add ann own", "put b foreign"]);
    let (files, pd) = (site.files("ann"), vec![site.cluster.pd.clone()]);
    let config = Config::default().with_timeout(super::site::TIMEOUT).with_security(files.ca, files.cert, files.key);
    let key = |text: &str| text.as_bytes().to_vec();
    block_on(async {
        let raw = RawClient::new_with_config(pd.clone(), config.clone()).await.expect("a client");
        raw.put(key("a1"), "value").await.expect("a put");
        // Below its limit, the client would continue from the empty key after the last region.
        assert_eq!(raw.scan(key("a")..key("b"), 1).await.expect("a scan").len(), 1);
        let errors = [
            raw.get(key("b")).await.err(),
            raw.batch_get([key("a1"), key("b")]).await.err(),
            raw.scan(key("a")..key("c"), 10).await.err(),
            raw.batch_scan([key("b")..key("c")], 10).await.err(),
            raw.put(key("b"), "value").await.err(),
            raw.delete_range(key("a")..key("c")).await.err(),
        ];
        assert!(errors.iter().all(is_refusal), "{errors:#?}");

        let client = TransactionClient::new_with_config(pd, config).await.expect("a client");
        let options = TransactionOptions::new_pessimistic().drop_check(CheckLevel::None);
        let begin = async || client.begin_with_options(options.clone()).await.expect("a transaction");
        let mut txn = begin().await;
        txn.put(key("a2"), "value").await.expect("a put");
        txn.commit().await.expect("a commit");
        assert_eq!(begin().await.get(key("a2")).await.expect("a get"), Some(key("value")));
        let errors = [
            begin().await.get(key("b")).await.err(),
            begin().await.batch_get([key("a2"), key("b")]).await.err(),
            begin().await.scan(key("a")..key("c"), 10).await.err(),
            begin().await.put(key("b"), "value").await.err(),
        ];
        assert!(errors.iter().all(is_refusal), "{errors:#?}");
    });
}
