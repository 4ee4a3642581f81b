//! Room for answers: what reads have taken out of the engine and no socket has taken over yet.
//!
//! A client that asks for much and reads slowly, or a hundred that ask at once, must not take the node's memory. Every
//! large answer is counted from the moment it is made (a scan's while it grows) until its last byte has left. Over the
//! bound, reads that would make more wait a while, and are then told that the server is busy. If it is reads under way
//! that fill the room, one of them may go on beyond the bound, so that there is progress.
//!
//! Large requests that a core works on have a room of their own until they are answered: writes may wait for a latch, or for a disk
//! that hangs. Those that wait for it are the connections' to bound.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use shard::RegionError;

/// Answers below this are not counted: their number is bounded, and most are as short-lived as their request.
const COUNTED_MIN: usize = 4 << 10;
/// How long a read waits for room.
const WAIT: Duration = Duration::from_secs(5);
/// How long a request waits for its room.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
/// Largest answer: a client takes no larger message either.
pub(crate) const ANSWER_BYTES_MAX: u64 = 256 << 20;

/// One core's room.
pub(crate) struct AnswerRoom {
    bytes_max: u64,
    /// Bytes of complete answers. They may end on another core.
    complete: Arc<AtomicU64>,
    making: Rc<Making>,
}

/// Reads under way.
#[derive(Default)]
struct Making {
    bytes: Cell<u64>,
    /// True while one of them goes on beyond the bound.
    has_head: Cell<bool>,
}

/// A part of the room, given back when this is dropped. Costs nothing until it holds something.
#[derive(Default)]
pub(crate) struct Share {
    making: Option<Rc<Making>>,
    bytes: u64,
    is_head: bool,
}

/// The bytes of an answer, counted until they are dropped, on whatever core that is.
struct Counted {
    bytes: Vec<u8>,
    complete: Arc<AtomicU64>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.complete.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
    }
}

impl AnswerRoom {
    /// For `bytes_max` of responses. The network has a limit of its own.
    pub(crate) fn new(bytes_max: u64) -> AnswerRoom {
        AnswerRoom { bytes_max, complete: Arc::default(), making: Rc::default() }
    }

    /// Bytes that are taken.
    pub(crate) fn held(&self) -> u64 {
        self.complete.load(Ordering::Relaxed) + self.making.bytes.get()
    }

    /// Counts `bytes` in all for `share`, which never becomes less.
    pub(crate) fn count(&self, share: &mut Share, bytes: u64) {
        if bytes > share.bytes {
            self.making.bytes.set(self.making.bytes.get() + (bytes - share.bytes));
            share.bytes = bytes;
            share.making.get_or_insert_with(|| self.making.clone());
        }
    }

    /// True if a read that makes `bytes` needs no leave.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        bytes < COUNTED_MIN || self.held() < self.bytes_max
    }

    /// Waits until there is room for `share` to grow, or it may grow beyond the bound.
    ///
    /// # Errors
    /// [`RegionError::ServerIsBusy`] after a few seconds.
    pub(crate) async fn wait(&self, share: &mut Share) -> Result<(), RegionError> {
        let mut pause = Duration::from_millis(1);
        let started = executor::now();
        // What it holds itself is no reason to wait.
        while !share.is_head && self.held().saturating_sub(share.bytes) >= self.bytes_max {
            // Complete answers leave by themselves, or their client is cut off.
            let is_full_of_complete = self.complete.load(Ordering::Relaxed) >= self.bytes_max;
            if !is_full_of_complete && !self.making.has_head.replace(true) {
                share.is_head = true;
                share.making.get_or_insert_with(|| self.making.clone());
                return Ok(());
            }
            if executor::now().since(started) > WAIT {
                return Err(RegionError::ServerIsBusy {
                    reason: "too many answers wait to be read".into(),
                    backoff_ms: 500,
                });
            }
            executor::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(50));
        }
        Ok(())
    }

    /// An answer, counted until it is dropped if it is large.
    pub(crate) fn answer(&self, bytes: Vec<u8>) -> Bytes {
        if bytes.len() < COUNTED_MIN {
            return bytes.into();
        }
        self.complete.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(Counted { bytes, complete: self.complete.clone() })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some(making) = &self.making {
            making.bytes.set(making.bytes.get() - self.bytes);
            if self.is_head {
                making.has_head.set(false);
            }
        }
    }
}

/// One core's room for requests.
pub(crate) struct RequestRoom {
    bytes_max: u64,
    held: Rc<Cell<u64>>,
}

/// A request's part of it, given back when this is dropped. A small request has none.
pub(crate) struct Entered(Option<(Rc<Cell<u64>>, u64)>);

impl RequestRoom {
    /// For `bytes_max` of large requests.
    pub(crate) fn new(bytes_max: u64) -> RequestRoom {
        RequestRoom { bytes_max, held: Rc::default() }
    }

    /// Waits until there is room for a request of `bytes`. One alone has room, however large it is.
    ///
    /// # Errors
    /// [`RegionError::ServerIsBusy`] after a second.
    pub(crate) async fn enter(&self, bytes: usize) -> Result<Entered, RegionError> {
        if bytes < COUNTED_MIN {
            return Ok(Entered(None));
        }
        let bytes = bytes as u64;
        let mut waited = None;
        while self.held.get() > 0 && self.held.get() + bytes > self.bytes_max {
            if executor::now().since(*waited.get_or_insert_with(executor::now)) > REQUEST_WAIT {
                let reason = "too many large requests are under way".into();
                return Err(RegionError::ServerIsBusy { reason, backoff_ms: 500 });
            }
            executor::sleep(Duration::from_millis(5)).await;
        }
        self.held.set(self.held.get() + bytes);
        Ok(Entered(Some((self.held.clone(), bytes))))
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        if let Some((room, bytes)) = &self.0 {
            room.set(room.get() - bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    const ROOM_BYTES: u64 = 16 << 20;
    const REQUEST_BYTES: u64 = 16 << 20;

    #[test]
    fn large_requests_wait_for_each_other_and_then_the_server_is_busy() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            let room = Rc::new(RequestRoom::new(REQUEST_BYTES));
            let huge = room.enter(REQUEST_BYTES as usize * 2).await.expect("it is alone");
            let small = room.enter(COUNTED_MIN - 1).await.expect("it counts for nothing");
            assert!(matches!(room.enter(COUNTED_MIN).await, Err(RegionError::ServerIsBusy { .. })));
            let next = {
                let room = room.clone();
                executor::spawn_local(executor::Class::Foreground, async move { room.enter(COUNTED_MIN).await.is_ok() })
            };
            executor::yield_now().await;
            drop(huge);
            assert!(next.await && room.held.get() == 0);
            drop(small);
        });
    }

    #[test]
    fn answers_count_until_they_are_gone_and_small_ones_never() {
        let room = AnswerRoom::new(ROOM_BYTES);
        let small = room.answer(vec![1; COUNTED_MIN - 1]);
        assert_eq!((small.len(), room.held()), (COUNTED_MIN - 1, 0));
        let large = room.answer(vec![2; COUNTED_MIN]);
        let part = large.slice(5..9);
        drop(large);
        assert_eq!((&part[..], room.held()), (&[2; 4][..], COUNTED_MIN as u64));
        drop(part);
        assert_eq!(room.held(), 0);
    }

    #[test]
    fn over_the_bound_one_goes_on_and_the_others_wait() {
        let room = AnswerRoom::new(ROOM_BYTES);
        let mut full = Share::default();
        room.count(&mut full, ROOM_BYTES);
        assert!(room.wait(&mut full).now_or_never().is_some_and(|leave| leave.is_ok()), "its own bytes are its own");
        let mut head = Share::default();
        assert!(room.wait(&mut head).now_or_never().is_some_and(|leave| leave.is_ok()), "one may go on");
        assert!(!room.has_room(COUNTED_MIN) && room.has_room(COUNTED_MIN - 1));
        drop(full);
        assert!(room.has_room(COUNTED_MIN));
        assert!(head.is_head && room.making.has_head.get());
        drop(head);
        assert!(!room.making.has_head.get());
    }

    #[test]
    fn nobody_goes_on_beyond_answers_that_are_complete() {
        let room = AnswerRoom::new(ROOM_BYTES);
        let mut answers = Vec::new();
        while room.held() < ROOM_BYTES {
            answers.push(room.answer(vec![0; 1 << 20]));
        }
        // It would not only wait for the answers, but also for a clock, which there is none of here.
        assert!(!room.has_room(COUNTED_MIN));
        answers.pop();
        let mut share = Share::default();
        assert!(room.has_room(COUNTED_MIN) && room.wait(&mut share).now_or_never().is_some_and(|leave| leave.is_ok()));
        assert!(!share.is_head);
    }
}
