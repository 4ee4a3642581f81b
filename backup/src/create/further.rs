//! Copies the raw keys of the lock CF and the write CF into pair files.
//!
//! Several regions are read at a time, but their files are recorded in key order. A resumed backup therefore continues
//! each CF after its last file.

use base::TokenBucket;
use client::Region;
use futures_util::TryStreamExt as _;
use mvcc::Cf;
use prost::Message as _;
use proto::backup::File;

use super::Run;
use super::checkpoint::Checkpoint;
use crate::cluster::REGIONS_IN_FLIGHT;
use crate::cluster::raw::{Entries, Pair, RawCf};
use crate::scope::Scope;
use crate::{Result, Unit, pairs};
use base::KeyRange;

/// A file ends after this many bytes before compression. It is built and read in memory.
const FILE_BYTES: usize = 4 << 20;

impl Run<'_> {
    /// Adds the pair files of `scope`, which has about this many `regions`, to `checkpoint`.
    pub(super) async fn copy_further_cfs(
        &self,
        scope: &Scope,
        regions: u64,
        checkpoint: &Checkpoint<'_>,
    ) -> Result<()> {
        let limiter = TokenBucket::new(self.options.bytes_per_second, 0);
        for &cf in scope.further_cfs() {
            let start = checkpoint.end_of_pairs(cf).unwrap_or_default();
            let Some(rest) = scope.range.intersect(&KeyRange::new(&start, b"")) else { continue };
            let stage = if cf == Cf::Lock { "backing up the lock CF" } else { "backing up the write CF" };
            self.progress.start(stage, regions, Unit::Regions);
            let copies = self.cluster.region_parts(rest).map_ok(|part| self.copy_part(cf, part, &limiter));
            let mut copies = Box::pin(copies.try_buffered(REGIONS_IN_FLIGHT));
            while let Some(files) = copies.try_next().await? {
                files.into_iter().for_each(|file| checkpoint.add_pairs(file));
                self.progress.advance(1);
            }
        }
        Ok(())
    }

    async fn copy_part(&self, cf: Cf, part: KeyRange, limiter: &TokenBucket) -> Result<Vec<File>> {
        let (raw, mut rest, mut files) = (RawCf::new(self.cluster, cf), Some(part), Vec::new());
        while rest.is_some() {
            let found = self.read_pairs(&raw, &mut rest).await?;
            let Some(file) = Box::pin(pairs::write(self.archive, cf, found)).await? else { break };
            executor::sleep(limiter.take(executor::now(), file.size)).await;
            files.push(file);
        }
        Ok(files)
    }

    /// Returns the pairs of the next file, and takes their keys out of `rest`.
    async fn read_pairs(&self, raw: &RawCf<'_>, rest: &mut Option<KeyRange>) -> Result<Vec<Pair>> {
        let visit = async |region: &Region, part: &KeyRange| {
            let (covered, page) = raw.page(region, part, Entries::RawPairs).await?;
            Ok((covered, raw.with_expiries(region, page).await?))
        };
        let (mut found, mut bytes) = (Vec::new(), 0);
        while let Some(range) = rest.take_if(|_| bytes < FILE_BYTES) {
            let mut walk = self.cluster.walk("read raw keys", range.clone());
            let (covered, page) = walk.next(&visit).await?.expect("a new walk has a region");
            bytes += page.iter().map(Pair::encoded_len).sum::<usize>();
            found.extend(page);
            *rest = range.after(&covered);
        }
        Ok(found)
    }
}
