//! The keys of a mirror in PD's etcd. Each of its two clusters has a *record* of its own role, and the primary has a list
//! of *gaps*. See docs/internals/mirror.md and docs/reference/formats.md.

mod gaps;
mod lacks;
mod record;

use bytes::Bytes;
use proto::rpc::{Code, Status};

use crate::{PdClient, PdClientError};
pub use gaps::MirrorGap;
pub use lacks::{ForeignCommits, MirrorDoubt, MirrorHole};
pub use record::{MirrorPeer, MirrorRecord, MirrorRole, StoredRange};

const LOSS_KEY: &str = "/basalt/mirror/loss";

impl PdClient {
    /// Returns the record, if the cluster was ever mirrored. Like a poll, it starts no search for PD's leader.
    pub async fn poll_mirror_record(&self) -> Result<Option<MirrorRecord>, PdClientError> {
        match self.etcd_poll(MirrorRecord::KEY, false).await {
            Err(PdClientError::Call(status)) if status.code == Code::Unimplemented => Ok(None),
            pair => pair?.as_ref().map(with_revision).transpose(),
        }
    }

    /// Returns the record, if the cluster was ever mirrored. The call is not retried.
    pub async fn mirror_record(&self) -> Result<Option<MirrorRecord>, PdClientError> {
        self.etcd_get(&MirrorRecord::KEY.into()).await?.as_ref().map(with_revision).transpose()
    }

    /// Returns the record and the gaps, as of one moment. The call is not retried.
    pub async fn mirror_record_and_gaps(&self) -> Result<(Option<MirrorRecord>, Vec<MirrorGap>), PdClientError> {
        let pairs = self.etcd_list(MirrorRecord::PREFIX).await?;
        let record = pairs.iter().find(|pair| pair.key == MirrorRecord::KEY).map(with_revision).transpose()?;
        Ok((record, pairs.iter().filter_map(MirrorGap::decode).collect()))
    }

    /// Stores `record` unless the stored one has changed since its revision. Returns its new revision, or `None` if it has.
    /// The call is not retried.
    pub async fn swap_mirror_record(&self, record: &MirrorRecord) -> Result<Option<i64>, PdClientError> {
        let key = Bytes::from(MirrorRecord::KEY);
        let put = crate::etcd::change(&key, Some(record.encode()));
        self.etcd_txn_revision(vec![crate::etcd::is_unchanged(&key, record.revision)], vec![put]).await
    }

    /// Records that the cluster may have lost data of its own. The mirror restores it once the cluster is a standby.
    /// The call is not retried.
    pub async fn put_mirror_loss(&self) -> Result<(), PdClientError> {
        let put = crate::etcd::change(&LOSS_KEY.into(), Some("{}".into()));
        self.etcd_txn(Vec::new(), vec![put]).await.map(drop)
    }

    /// Returns the revision of that mark, if there is one. The call is not retried.
    pub async fn mirror_loss(&self) -> Result<Option<i64>, PdClientError> {
        Ok(self.etcd_get(&LOSS_KEY.into()).await?.map(|pair| pair.mod_revision))
    }

    /// Removes the mark, unless it was set again after `revision`. The call is not retried.
    pub async fn remove_mirror_loss(&self, revision: i64) -> Result<(), PdClientError> {
        self.etcd_swap(&LOSS_KEY.into(), revision, None).await.map(drop)
    }

    /// Ends a switch that has not finished in time, unless the record has changed.
    pub async fn lift_mirror_fence(&self, fenced: &MirrorRecord) -> Result<bool, PdClientError> {
        let open = MirrorRecord { awaits_stores: false, ..fenced.clone().with_role(MirrorRole::Primary) };
        Ok(self.swap_mirror_record(&open).await?.is_some())
    }
}

fn with_revision(pair: &proto::mvccpb::KeyValue) -> Result<MirrorRecord, PdClientError> {
    let record = MirrorRecord::decode(&pair.value).map_err(Status::invalid_argument)?;
    Ok(MirrorRecord { revision: pair.mod_revision, ..record })
}
