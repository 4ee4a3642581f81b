//! Bounds the memory of the region lists that are being built. They take turns on the thread, so many can be unfinished.

use crate::slices::Slice;
use pd_core::region_tree::Region;
use proto::rpc::Status;
use std::cell::Cell;
use std::rc::Rc;

/// The regions that every list may have. Clients route with shorter lists, which must not fail because of a long one.
const UNCOUNTED_REGIONS: usize = 10_240;

/// The number of regions that all lists may hold together. One list at a time may exceed it, because clients that
/// retry could otherwise make each other fail forever.
pub(crate) struct ListQuota {
    limit: usize,
    used: Cell<usize>,
    has_exempt_list: Cell<bool>,
}

impl ListQuota {
    pub(crate) fn new(limit: usize) -> ListQuota {
        ListQuota { limit, used: Cell::new(0), has_exempt_list: Cell::new(false) }
    }

    pub(crate) fn start_list(&self) -> RegionList<'_> {
        RegionList { quota: self, charged: 0, is_exempt: false, regions: Vec::new() }
    }

    /// Lists the wanted regions, in slices.
    pub(crate) async fn select<'a>(
        &self,
        regions: impl Iterator<Item = &'a Rc<Region>>,
        is_wanted: impl Fn(&Region) -> bool,
    ) -> Result<RegionList<'_>, Status> {
        let (mut list, mut slice) = (self.start_list(), Slice::start());
        for region in regions {
            list.extend(is_wanted(region).then(|| Rc::clone(region)))?;
            slice.step().await;
        }
        Ok(list)
    }
}

/// The regions of a response. They count against the quota until the list is dropped.
pub(crate) struct RegionList<'a> {
    quota: &'a ListQuota,
    charged: usize,
    is_exempt: bool,
    regions: Vec<Rc<Region>>,
}

impl RegionList<'_> {
    /// Adds regions, and fails if they exceed the quota.
    pub(crate) fn extend(&mut self, regions: impl IntoIterator<Item = Rc<Region>>) -> Result<(), Status> {
        self.regions.extend(regions);
        let (others, needed) = (self.quota.used.get() - self.charged, self.len().saturating_sub(UNCOUNTED_REGIONS));
        self.is_exempt |= needed > 0 && !self.quota.has_exempt_list.replace(true);
        if needed > self.charged && !self.is_exempt && others + needed > self.quota.limit {
            let text = "PD is building other long lists of regions; retry later, or ask for fewer regions at a time";
            return Err(Status::resource_exhausted(text));
        }
        self.charged = needed;
        self.quota.used.set(others + needed);
        Ok(())
    }

    pub(crate) fn len(&self) -> usize {
        self.regions.len()
    }

    /// Takes the regions out. The charge stays, for the response that is built from them.
    pub(crate) fn take(&mut self) -> Vec<Rc<Region>> {
        std::mem::take(&mut self.regions)
    }
}

impl Drop for RegionList<'_> {
    fn drop(&mut self) {
        self.quota.used.set(self.quota.used.get() - self.charged);
        if self.is_exempt {
            self.quota.has_exempt_list.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::iter::repeat_n;

    #[test]
    fn only_long_lists_exclude_each_other() {
        let quota = ListQuota::new(100);
        let add = |list: &mut RegionList<'_>, count| list.extend(repeat_n(Rc::default(), count)).is_ok();
        let mut first = quota.start_list();
        assert!(add(&mut first, UNCOUNTED_REGIONS + 60));
        assert!(add(&mut quota.start_list(), UNCOUNTED_REGIONS + 40));
        assert!(!add(&mut quota.start_list(), UNCOUNTED_REGIONS + 41));
        let mut later = quota.start_list();
        assert!(add(&mut later, UNCOUNTED_REGIONS + 40));
        assert!(add(&mut first, 1000), "a later list cannot fail the first");
        first.take();
        assert!(add(&mut quota.start_list(), UNCOUNTED_REGIONS));
        assert!(!add(&mut quota.start_list(), UNCOUNTED_REGIONS + 1));
        drop(first);
        assert!(add(&mut later, 1000));
        drop(later);
        assert_eq!(quota.used.get(), 0);
    }

    #[test]
    fn one_of_many_concurrent_full_lists_finishes() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let (quota, region) = (ListQuota::new(50_000), Rc::default());
            let lists = (0..8).map(|_| quota.select(repeat_n(&region, 50_000), |_| true));
            let lists = futures_util::future::join_all(lists).await;
            assert!(lists.iter().flatten().map(RegionList::len).eq([50_000]));
        });
    }
}
