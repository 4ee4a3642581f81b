//! The memory of a unary call's request, which work that outlives a cancelled call may still hold.

use base::quota::Charge;
use bytes::Bytes;
use executor::{Class, Task};
use futures_channel::oneshot;
use std::rc::Rc;

/// A smaller request is not worth a task.
const FOLLOWED_BYTES_MIN: usize = 16 << 10;

/// Charges a request until its call has a response. After a cancellation, a large one is charged until it is freed.
pub(crate) enum RequestCharge {
    Small(#[expect(dead_code, reason = "kept for its drop")] Charge),
    Large(#[expect(dead_code, reason = "kept for its drop")] Rc<Charge>, Option<Task<()>>),
}

/// A message that closes a channel when any thread frees it.
struct Followed(Bytes, #[expect(dead_code, reason = "kept for its drop")] oneshot::Sender<()>);

impl AsRef<[u8]> for Followed {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl RequestCharge {
    /// Also returns the message for the handler.
    #[inline]
    pub(crate) fn new(charge: Charge, message: Bytes) -> (RequestCharge, Bytes) {
        if message.len() < FOLLOWED_BYTES_MIN {
            return (RequestCharge::Small(charge), message);
        }
        let (charge, (sender, freed)) = (Rc::new(charge), oneshot::channel());
        let kept = Rc::clone(&charge);
        let follower = executor::spawn_local(Class::Foreground, async move {
            let _closed = freed.await;
            drop(kept);
        });
        (RequestCharge::Large(charge, Some(follower)), Bytes::from_owner(Followed(message, sender)))
    }

    /// Call it once the handler has returned. What it has kept of the message is its own to count.
    #[inline]
    pub(crate) fn complete(&mut self) {
        if let RequestCharge::Large(_, follower) = self
            && let Some(follower) = follower.take()
        {
            follower.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::quota::{Quota, Share};
    use std::time::Duration;

    #[test]
    fn the_request_of_a_cancelled_call_is_charged_until_it_is_freed() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let quota = Quota::new(1 << 20);
            let [(cancelled, held), (mut completed, _kept)] = [1, 20].map(|bytes| {
                let mut charge = Charge::new(&Share::new(&quota));
                charge.set(bytes);
                RequestCharge::new(charge, vec![0; FOLLOWED_BYTES_MIN].into())
            });
            completed.complete();
            drop((cancelled, completed));
            executor::sleep(Duration::from_millis(1)).await;
            assert_eq!(quota.total(), 1);
            drop(held);
            executor::sleep(Duration::from_millis(1)).await;
            assert_eq!(quota.total(), 0);
        });
    }
}
