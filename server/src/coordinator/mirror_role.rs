//! The node's copy of the mirror record.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use executor::Notify;
use futures_util::lock::Mutex;
use pd_client::MirrorRecord;

#[derive(Default)]
pub(crate) struct MirrorRoleState {
    /// `None` if the cluster was never mirrored.
    pub(crate) known: RefCell<Option<Rc<MirrorRecord>>>,
    /// Keeps an earlier read from replacing a later one.
    pub(crate) reading: Mutex<()>,
    /// When the node first saw the record's generation.
    pub(crate) changed_at: Cell<base::Instant>,
    /// Starts the next poll at once.
    pub(crate) wake: Notify,
    pub(crate) is_saving: Cell<bool>,
    /// The mirror's position when this node last ended its GC hold.
    pub(crate) released_at: Cell<u64>,
}

impl MirrorRoleState {
    pub(crate) fn record(&self) -> Option<Rc<MirrorRecord>> {
        self.known.borrow().clone()
    }
}
