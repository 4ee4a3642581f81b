//! Counts the clients' writes that a core has admitted, so that a change of the mirror's role can wait for them.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::TimeStamp;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Held from the check of the role until the write has ended.
pub struct WritePermit {
    _group: Rc<()>,
}

/// The permits of one core.
#[derive(Default)]
pub struct WritePermits {
    /// Permits are clones of this.
    current: RefCell<Rc<()>>,
    retired: RefCell<Vec<Weak<()>>>,
    max_ts: Cell<TimeStamp>,
}

impl WritePermits {
    pub(super) fn issue(&self) -> WritePermit {
        WritePermit { _group: self.current.borrow().clone() }
    }

    /// Records a timestamp that a request has carried. A client may be ahead of PD.
    #[inline]
    pub fn record_ts(&self, ts: TimeStamp) {
        if !ts.is_max() {
            self.max_ts.set(self.max_ts.get().max(ts));
        }
    }

    /// Waits until the present permits are gone. Returns the highest recorded timestamp.
    pub async fn drain(&self) -> TimeStamp {
        let mut retired = self.retired.take();
        retired.push(Rc::downgrade(&self.current.take()));
        retired.retain(|permits| permits.strong_count() > 0);
        self.retired.replace(retired.clone());
        while retired.iter().any(|permits| permits.strong_count() > 0) {
            executor::sleep(POLL_INTERVAL).await;
        }
        self.max_ts.get()
    }
}
