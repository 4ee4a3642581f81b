//! Detects floods of HTTP/2 frames.
//!
//! h2 bounds a connection's memory but not its CPU use. Each frame without progress (ping, settings, window update,
//! priority, empty data, continuation, unknown type) therefore costs one credit. Requests, data in either direction and
//! elapsed time earn credit. Sent data counts because stock clients ping after each burst to estimate the bandwidth.
//! Resets have a separate budget, which finished calls and elapsed time replenish.
//!
//! The detector parses only the nine-byte frame headers.

use std::time::Duration;

const HEAD_BYTES: usize = 9;
const PREFACE_BYTES: usize = 24;

/// Credit for a frame that makes progress. grpc-go responds to one data frame with a ping and two window updates.
const EARNED_PER_FRAME: i64 = 8;

/// The kind of a detected flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flood {
    /// Frames without progress.
    Control,
    /// Stream resets.
    Resets,
}

/// A token bucket that refills at `burst / 4` per second.
#[derive(Debug, Default)]
struct Budget {
    left: i64,
    burst: i64,
    /// Credit from elapsed time that is less than one token, in 1/4000 of a token. A full refill takes 4000 ms.
    fraction: i64,
}

impl Budget {
    fn new(burst: u32) -> Budget {
        Budget { left: i64::from(burst), burst: i64::from(burst), fraction: 0 }
    }

    fn refill(&mut self, millis: i64) {
        self.fraction += millis * self.burst;
        self.earn(self.fraction / 4000);
        self.fraction %= 4000;
    }

    fn earn(&mut self, amount: i64) {
        self.left = (self.left + amount).min(self.burst);
    }

    fn spend(&mut self) -> bool {
        self.left -= 1;
        self.left >= 0
    }
}

/// Tracks the frames that a client sends on one connection.
#[derive(Debug, Default)]
pub(crate) struct FloodDetector {
    preface_left: usize,
    head: [u8; HEAD_BYTES],
    head_len: usize,
    payload_left: usize,
    in_header_block: bool,
    settings_seen: bool,
    highest_stream: u32,
    control: Budget,
    resets: Budget,
    uncredited_time: Duration,
}

impl FloodDetector {
    /// Creates a detector that expects the client preface first.
    pub(crate) fn new(control_burst: u32, resets_burst: u32) -> FloodDetector {
        FloodDetector {
            preface_left: PREFACE_BYTES,
            control: Budget::new(control_burst),
            resets: Budget::new(resets_burst),
            ..FloodDetector::default()
        }
    }

    /// Inspects the next `bytes` of the stream.
    ///
    /// # Errors
    /// Returns a [`Flood`] once a budget is exhausted. The detector must not be used afterwards.
    pub(crate) fn inspect(&mut self, mut bytes: &[u8]) -> Result<(), Flood> {
        let skip = self.preface_left.min(bytes.len());
        self.preface_left -= skip;
        bytes = &bytes[skip..];
        while !bytes.is_empty() {
            let skip = self.payload_left.min(bytes.len());
            self.payload_left -= skip;
            bytes = &bytes[skip..];
            let take = (HEAD_BYTES - self.head_len).min(bytes.len());
            self.head[self.head_len..self.head_len + take].copy_from_slice(&bytes[..take]);
            self.head_len += take;
            bytes = &bytes[take..];
            if self.head_len == HEAD_BYTES {
                self.head_len = 0;
                self.inspect_header()?;
            }
        }
        Ok(())
    }

    /// Returns whether a frame, a header block or the preface is incomplete.
    pub(crate) fn is_inside_frame(&self) -> bool {
        self.head_len > 0 || self.payload_left > 0 || self.in_header_block || self.preface_left > 0
    }

    /// Returns whether the client's first SETTINGS frame has arrived, which completes the handshake.
    pub(crate) fn has_settings(&self) -> bool {
        self.settings_seen
    }

    /// Returns the highest ID of a stream whose headers have begun to arrive.
    pub(crate) fn highest_stream(&self) -> u32 {
        self.highest_stream
    }

    /// Credits data frames sent to the client.
    pub(crate) fn credit_sent_frames(&mut self, frames: u64) {
        self.control.earn(EARNED_PER_FRAME.saturating_mul(frames.min(1 << 32) as i64));
    }

    /// Credits finished calls.
    pub(crate) fn credit_finished_calls(&mut self, calls: u64) {
        self.resets.earn(calls.min(1 << 32) as i64);
    }

    /// Credits elapsed time.
    pub(crate) fn credit_time(&mut self, time: Duration) {
        // A budget refills completely in four seconds. Fractions of a millisecond carry over.
        self.uncredited_time += time.min(Duration::from_secs(4));
        let millis = self.uncredited_time.as_millis() as i64;
        if millis > 0 {
            self.uncredited_time -= Duration::from_millis(millis as u64);
            self.control.refill(millis);
            self.resets.refill(millis);
        }
    }

    fn inspect_header(&mut self) -> Result<(), Flood> {
        const DATA: u8 = 0;
        const HEADERS: u8 = 1;
        const RST_STREAM: u8 = 3;
        const SETTINGS: u8 = 4;
        const CONTINUATION: u8 = 9;
        const ACK_OR_END_STREAM: u8 = 1;
        const END_HEADERS: u8 = 4;

        let [a, b, c, kind, flags, stream @ ..] = self.head;
        self.payload_left = u32::from_be_bytes([0, a, b, c]) as usize;
        let is_free = match kind {
            DATA => {
                if self.payload_left > 0 {
                    self.control.earn(EARNED_PER_FRAME);
                }
                self.payload_left > 0 || flags & ACK_OR_END_STREAM != 0
            }
            HEADERS => {
                self.highest_stream = self.highest_stream.max(u32::from_be_bytes(stream) & (u32::MAX >> 1));
                self.in_header_block = flags & END_HEADERS == 0;
                self.control.earn(EARNED_PER_FRAME);
                true
            }
            CONTINUATION => {
                self.in_header_block = flags & END_HEADERS == 0;
                false
            }
            RST_STREAM => {
                return if self.resets.spend() { Ok(()) } else { Err(Flood::Resets) };
            }
            SETTINGS => {
                self.settings_seen = true;
                flags & ACK_OR_END_STREAM != 0 && self.payload_left == 0
            }
            _ => false,
        };
        if is_free || self.control.spend() { Ok(()) } else { Err(Flood::Control) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: usize) -> Vec<u8> {
        let mut out = (payload as u32).to_be_bytes()[1..].to_vec();
        out.extend_from_slice(&[kind, flags, 0, 0, 0, 1]);
        out.resize(HEAD_BYTES + payload, 0xAA);
        out
    }

    fn new_detector(control: u32, resets: u32) -> FloodDetector {
        let mut detector = FloodDetector::new(control, resets);
        detector.inspect(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("no frame yet");
        detector
    }

    #[test]
    fn any_chunking_counts_the_same_frames() {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        for _ in 0..10 {
            bytes.extend(frame(6, 0, 8));
            bytes.extend(frame(0xEE, 0, 3));
        }
        for step in 1..bytes.len() {
            let mut detector = FloodDetector::new(20, 1);
            let mut at_boundaries = 0;
            for chunk in bytes.chunks(step) {
                assert_eq!(detector.inspect(chunk), Ok(()), "in steps of {step}");
                at_boundaries += usize::from(!detector.is_inside_frame());
            }
            assert!(at_boundaries > 0);
            assert_eq!(detector.inspect(&frame(6, 0, 8)), Err(Flood::Control), "in steps of {step}");
        }
    }

    #[test]
    fn requests_responses_and_time_earn_credit_for_pings() {
        let mut detector = new_detector(100, 10);
        for _ in 0..1000 {
            detector.inspect(&frame(1, 4, 20)).expect("a request");
            for _ in 0..8 {
                detector.inspect(&frame(6, 0, 8)).expect("paid by the request");
            }
        }
        for _ in 0..1000 {
            detector.credit_sent_frames(1);
            detector.inspect(&frame(6, 0, 8)).expect("paid by the response");
        }
        for _ in 0..1000 {
            detector.credit_time(Duration::from_millis(40));
            detector.inspect(&frame(6, 0, 8)).expect("paid by time");
        }
    }

    #[test]
    fn floods_of_each_frame_type_are_detected() {
        for (kind, flags, payload) in [(6, 0, 8), (4, 0, 6), (2, 0, 5), (8, 0, 4), (9, 0, 0), (0, 0, 0), (77, 0, 0)] {
            let mut detector = new_detector(50, 50);
            let taken = (0..1000).take_while(|_| detector.inspect(&frame(kind, flags, payload)).is_ok()).count();
            assert_eq!(taken, 50, "kind {kind}");
        }
    }

    #[test]
    fn finished_calls_but_not_requests_earn_credit_for_resets() {
        let mut detector = new_detector(50, 50);
        for _ in 0..50 {
            detector.inspect(&frame(1, 4, 20)).expect("a request");
            detector.inspect(&frame(3, 0, 4)).expect("within the budget");
        }
        for _ in 0..1000 {
            detector.credit_finished_calls(1);
        }
        for _ in 0..50 {
            detector.inspect(&frame(1, 4, 20)).expect("a request");
            detector.inspect(&frame(3, 0, 4)).expect("the budget has refilled");
        }
        detector.inspect(&frame(1, 4, 20)).expect("a request");
        assert_eq!(detector.inspect(&frame(3, 0, 4)), Err(Flood::Resets));
    }

    #[test]
    fn a_header_block_is_open_until_its_last_continuation() {
        let mut detector = new_detector(50, 50);
        assert!(!detector.is_inside_frame());
        detector.inspect(&frame(1, 0, 20)).expect("within limits");
        assert!(detector.is_inside_frame());
        detector.inspect(&frame(9, 4, 20)).expect("within limits");
        assert!(!detector.is_inside_frame());
        assert!(!detector.has_settings());
        detector.inspect(&frame(4, 0, 0)).expect("within limits");
        assert!(detector.has_settings());
    }
}
