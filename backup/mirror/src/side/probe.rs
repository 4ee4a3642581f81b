//! Proves that a cluster could serve, before it gets a role in which it must.

use backup::{Progress, Unit};
use base::KeyRange;
use client::{Attempt, LockPolicy, Region};
use proto::basalt::{MirrorRequest, MirrorResponse};
use proto::kvrpcpb::{self as kv, ApiVersion};
use proto::rpc::Code;

use super::{Lanes, Side};
use crate::{Result, keys};

/// The `txn_source` of the mirror's own transactions on a TiKV. It is among those that TiKV's feed passes on, and above
/// those of TiCDC.
pub(crate) const OWN_SOURCE: u64 = 0xB5;
const REGIONS_AT_ONCE: usize = 128;
const LOCK_TTL_MS: u64 = 3000;

impl Side {
    /// Replicates a write without an effect in every region. That needs a leader, a quorum and free space.
    pub(crate) async fn probe(&self, progress: &dyn Progress) -> Result<()> {
        let regions = self.count_regions(&KeyRange::default()).await.map_err(|error| self.error(error))?;
        progress.start("checking the standby", regions, Unit::Regions);
        let attempt = async |region: &Region, part: KeyRange| {
            match self.is_tikv {
                true => Box::pin(self.probe_tikv(region, &part)).await?,
                false => Box::pin(self.probe_basalt(region, part.clone())).await?,
            }
            Ok(part)
        };
        let step = async |range: KeyRange| {
            Ok(range.after(&self.on_first_region("write to every region", &range, &attempt).await?))
        };
        let (parts, lanes) = (keys::parts(self.api, false), Lanes { count: REGIONS_AT_ONCE, until: None });
        self.in_lanes(parts, lanes, step, || progress.advance(1)).await.map(drop)
    }

    async fn probe_basalt(&self, region: &Region, part: KeyRange) -> Attempt<()> {
        let request = MirrorRequest { ts: u64::MAX - 1, page_bytes: 1, omits_rows: true, ..Default::default() };
        let probed = self.call_leader((region, part), request, async |node, cx, request| {
            match node.probe(cx.clone(), request).await {
                // A node of release 0.4.0 can show only its quorum.
                Err(status) if status.code == Code::Unimplemented => node.read(cx, request).await,
                response => response,
            }
        });
        probed.await.map(|_: (MirrorResponse, _)| ())
    }

    /// Locks a key, and rolls the lock back. A region of raw keys has no such write, and shows only its quorum.
    async fn probe_tikv(&self, region: &Region, part: &KeyRange) -> Attempt<()> {
        // Under API V2, a key must be longer than its keyspace's prefix.
        let padding = if self.api == ApiVersion::V2 { 5 } else { 1 };
        let mut key = part.start.to_vec();
        key.resize(key.len().max(padding), 0);
        if !base::keys::contains(&part.start, &part.end, &key) {
            return Ok(());
        }
        let key = bytes::Bytes::from(key);
        if self.is_raw(&key) {
            return self
                .send(region, &key, kv::RawGetRequest { key: key.clone(), ..Default::default() })
                .await
                .map(drop);
        }
        let start_version = self.pd.timestamps(1).await?;
        let request = kv::PrewriteRequest {
            context: Some(kv::Context { txn_source: OWN_SOURCE, ..Default::default() }),
            mutations: vec![kv::Mutation { op: kv::Op::Lock.into(), key: key.clone(), ..Default::default() }],
            primary_lock: key.clone(),
            start_version,
            lock_ttl: LOCK_TTL_MS,
            ..Default::default()
        };
        let errors = self.send(region, &key, request).await?.errors;
        if self.clear_obstacles(errors.iter(), LockPolicy::Wait).await?.is_some() {
            return Err(client::Failure::Transient("another transaction has locked a key".into()));
        }
        let request = kv::BatchRollbackRequest { start_version, keys: vec![key.clone()], ..Default::default() };
        self.send(region, &key, request).await.map(drop)
    }
}
