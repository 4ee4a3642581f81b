//! The cluster's mirror record, which `basalt mirror` writes through etcd.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use pd_client::MirrorRecord;
use pd_core::state::State;

/// The decoded record, so that a request for timestamps pays only a comparison of revisions.
#[derive(Default)]
pub(crate) struct MirrorCache {
    checked_at: Cell<i64>,
    record: RefCell<Option<Rc<MirrorRecord>>>,
}

impl MirrorCache {
    /// Returns the record in `state`, or the last readable one.
    pub(crate) fn get(&self, state: &State) -> Option<Rc<MirrorRecord>> {
        if self.checked_at.replace(state.space().revision()) != state.space().revision() {
            let known = self.record.borrow().as_ref().map_or(0, |record| record.revision);
            let changed = state.space().get(MirrorRecord::KEY.as_bytes()).filter(|stored| stored.mod_revision != known);
            if let Some((stored, Ok(record))) = changed.map(|stored| (stored, MirrorRecord::decode(&stored.value))) {
                self.record.replace(Some(Rc::new(MirrorRecord { revision: stored.mod_revision, ..record })));
            }
        }
        self.record.borrow().clone()
    }
}
