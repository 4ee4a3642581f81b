//! A forgotten client of a standby that runs TiKV. Its commit must be reported, and saved before a repair removes it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use base::KeyRange;
use bytes::Bytes;
use mirror::{Error, Lost, Saver, Side, VerifyOptions};
use proto::kvrpcpb as kv;

use super::commands::PAUSE;
use super::operator::Operator;

#[derive(Default)]
struct SavedKeys(RefCell<BTreeSet<Bytes>>);

impl Saver for SavedKeys {
    fn save(&self, lost: Lost) -> mirror::Result<()> {
        self.0.borrow_mut().extend(if let Lost::Change(change) = lost { Some(change.key) } else { None });
        Ok(())
    }

    fn sync(&self) -> mirror::Result<()> {
        Ok(())
    }
}

/// Commits `key`, and returns whether that was acknowledged.
async fn commit(side: &Side, key: &Bytes) -> bool {
    let Ok(start_version) = side.timestamp().await else { return false };
    let request = kv::PrewriteRequest {
        mutations: vec![kv::Mutation { key: key.clone(), value: "order".into(), ..Default::default() }],
        primary_lock: key.clone(),
        start_version,
        lock_ttl: 200,
        try_one_pc: true,
        ..Default::default()
    };
    let mut walk = side.walk("commit", KeyRange::new(key, &[key, &[0][..]].concat()).encode());
    let sent = walk.next(&async |region: &_, _: &KeyRange| side.send(region, key, request.clone()).await).await;
    sent.ok().flatten().is_some_and(|response| response.one_pc_commit_ts > 0)
}

impl Operator {
    pub(super) async fn write_to_tikv(&self, roles: [usize; 2]) {
        let (commands, key) = (&self.commands, Bytes::from(format!("m-foreign-{}", executor::now().0)));
        let tikv = commands.connect(roles[1]).await;
        // The first session of a new standby begins to watch it.
        while !tikv.record().await.is_ok_and(|record| record.watched_until > 0) {
            executor::sleep(PAUSE).await;
        }
        if !Box::pin(commit(&tikv, &key)).await {
            return self.has_stray_write.set(true);
        }
        while !tikv.record().await.is_ok_and(|record| record.foreign.is_some()) {
            commands.last_words.replace("a foreign commit is not reported".into());
            executor::sleep(PAUSE).await;
        }
        let (saved, verify) = (SavedKeys::default(), VerifyOptions { repairs: true, ..Default::default() });
        let repair =
            async |sides: [&Side; 2]| match mirror::verify(sides, (&commands.options, &verify), Some(&saved), commands)
                .await?
            {
                compared if compared.foreign.is_none() => Ok(()),
                compared => Err(Error::Refused(format!("{compared:?}"))),
            };
        commands.repeat(("verify", roles), repair).await;
        assert!(saved.0.borrow().contains(&key), "the repair has not saved {key:?}");
        base::rare::reached("mirror saves a foreign commit");
    }
}
