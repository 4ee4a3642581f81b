//! What the bank's clients do beside transfers, on any site and in any of its roles. Only a comparison of the sites checks
//! these keys.

use std::time::Duration;

use bytes::Bytes;
use checkers::keys;
use proto::rpc::{CallContext, Status};
use proto::{errorpb, kvrpcpb as kv};

use super::bank::{TTL_MS, Teller};
use super::coordinator::{Change, Coordinator, TxnOptions};
use super::delete_range::remove_part;
use crate::client::{CallResult, ImportKind, Route, Stub};
use crate::sim::backup_client::{self, Selection};
use crate::sim::imports;

pub(super) const KEYS: u64 = 8;
/// The `txn_source` of rows that TiDB's DDL rewrites, which change feeds leave out.
const DDL_SOURCE: u64 = 1 << 8;
/// How long a restore may take before it is interrupted.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn bounds(prefix: &str) -> [Bytes; 2] {
    ["-", "."].map(|last| format!("{prefix}-scratch{last}").into())
}

pub(super) fn key(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}-scratch-{number}").into()
}

impl Teller {
    /// Commits a key under `prefix`, or sometimes deletes all of them.
    pub(in crate::sim) async fn scribble(&self, prefix: &str) {
        if self.client.one_in(4) {
            let [start, end] = bounds(prefix);
            return drop(remove_part(&self.client, &start, &end).await);
        }
        self.put_scratch(prefix).await;
    }

    /// Commits a key under `prefix`.
    pub(in crate::sim) async fn put_scratch(&self, prefix: &str) {
        let (options, _hold) = (TxnOptions::plain(TTL_MS), self.history.gc_holds.hold());
        let Ok(mut txn) = Coordinator::begin(&self.client, options).await else { return };
        txn.change(&key(prefix, self.client.below(KEYS)), Change::Put(keys::value(txn.start_ts, "", 0)));
        Box::pin(txn.commit()).await;
    }

    /// Commits a key as a DDL statement does.
    pub(in crate::sim) async fn rewrite(&self, prefix: &str) {
        let (key, _hold) = (key(prefix, self.client.below(KEYS)), self.history.gc_holds.hold());
        let Ok(ts) = self.client.timestamp().await else { return };
        let request = kv::PrewriteRequest {
            context: Some(kv::Context { txn_source: DDL_SOURCE, ..Default::default() }),
            mutations: vec![kv::Mutation { key: key.clone(), value: keys::value(ts, "", 0), ..Default::default() }],
            primary_lock: key.clone(),
            start_version: ts,
            lock_ttl: TTL_MS,
            try_one_pc: true,
            ..Default::default()
        };
        drop(self.client.call(&key, &request).await);
    }

    /// Imports keys under `prefix`, at `commit_ts` or else now.
    pub(in crate::sim) async fn import(&self, prefix: &str, commit_ts: Option<u64>) {
        let (mut prng, _hold) = (self.client.prng.borrow_mut().fork(), self.history.gc_holds.hold());
        let Ok(now) = self.client.timestamp().await else { return };
        let commit_ts = commit_ts.unwrap_or(now);
        let pair = |number| (key(prefix, number), keys::value(commit_ts, "", 300));
        let (mut pairs, kind) = ((prng.below(KEYS)..KEYS).map(pair).collect(), ImportKind::Txn { commit_ts });
        let outcome = Box::pin(imports::import(&self.client.inner, &self.history, &mut prng, kind, &mut pairs)).await;
        if self.site != 0 && outcome.is_some_and(|outcome| outcome.result == CallResult::Done(())) {
            base::rare::reached("import on a mirror's second site");
        }
    }

    /// Backs the keys up, changes one, and restores them.
    pub(in crate::sim) async fn restore(&self, pd: &str) {
        let ([start, end], _hold) = (bounds("m"), self.history.gc_holds.hold());
        let Ok(now) = self.client.timestamp().await else { return };
        let (location, selection) = (format!("site-{}-{now}", self.site), Selection { keyspace: None, start, end });
        let steps = async {
            backup_client::back_up_from(pd, &location, (backup_client::Mode::Txn, None), selection).await?;
            self.scribble("m").await;
            backup_client::restore_to(pd, &location, None, backup::ExistingKeys::Merge).await
        };
        if let Ok(Ok(())) = executor::timeout(RESTORE_TIMEOUT, Box::pin(steps)).await
            && self.site != 0
        {
            base::rare::reached("restore on a mirror's second site");
        }
    }

    /// Changes a key, and flashes its region back. A site must have only one such client.
    pub(in crate::sim) async fn flash_back(&self, prefix: &str) {
        let ([start_key, end_key], _hold) = (bounds(prefix), self.history.gc_holds.hold());
        let Ok(version) = self.client.timestamp().await else { return };
        self.scribble(prefix).await;
        let Ok(start_ts) = self.client.timestamp().await else { return };
        let (key, context) = (start_key.clone(), None);
        let prepare = kv::PrepareFlashbackToVersionRequest { context, start_key, end_key, start_ts, version };
        let prepared = async || {
            let attempt = self.send_for_region(&key, async |stub, context, cx| {
                let request = kv::PrepareFlashbackToVersionRequest { context, ..prepare.clone() };
                let response = stub.kv_prepare_flashback_to_version(cx, &request).await?;
                Ok((response.region_error, ()))
            });
            attempt.await.is_some()
        };
        while !prepared().await {
            self.pause().await;
        }
        self.client.pause(2000).await;
        // The second phase also follows a refusal, because an earlier attempt may have closed the region.
        let finished = async || {
            let commit_ts = self.client.timestamp().await.ok()?;
            let attempt = self.send_for_region(&key, async |stub, context, cx| {
                let kv::PrepareFlashbackToVersionRequest { start_key, end_key, .. } = prepare.clone();
                let request =
                    kv::FlashbackToVersionRequest { context, start_key, end_key, version, start_ts, commit_ts };
                let mut response = stub.kv_flashback_to_version(cx, &request).await?;
                response.region_error.take_if(|error| error.flashback_not_prepared.is_some());
                Ok((response.region_error, response.error))
            });
            // A cluster is rewound before it is a standby, which ends the flashback. A fence may be lifted.
            attempt.await.filter(|error| !error.contains("while its mirror switches"))
        };
        while finished().await.is_none() {
            self.pause().await;
        }
    }

    async fn send_for_region<T>(
        &self,
        key: &Bytes,
        rpc: impl AsyncFn(Stub, Option<kv::Context>, CallContext) -> Result<(Option<errorpb::Error>, T), Status>,
    ) -> Option<T> {
        let (cached, client) = (self.client.locate(key).await.ok()?, &self.client.inner);
        let mut call = client.call(Route::Leader);
        Box::pin(client.send(&mut call, &cached, async |stub, context, cx| rpc(stub, Some(context), cx).await))
            .await
            .ok()
    }
}
