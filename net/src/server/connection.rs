//! The task of a server's HTTP/2 connection. It drives h2, polls the calls and writes the responses.
//!
//! Each poll is one pass: read up to 256 KiB, start the new calls, poll the woken calls, let h2 frame their responses,
//! and flush once. Handlers run inside the pass. A pending handler is polled again only when its own waker fires.

use super::arrival::Arrivals;
use super::call::Call;
use super::call_set::CallSet;
use super::lifecycle::Phase as ServerPhase;
use super::shared::{Client, ConnectionShared, CoreShared};
use super::waker::ConnectionWaker;
use super::window::{WindowStep, WindowTuner};
use crate::acceptor::ConnectionGuard;
use crate::config::ServerConfig;
use crate::memory::{ConnectionMemory, OutMessage};
use crate::metrics::add;
use crate::socket::{Activity, BufferedSocket, FloodDetector, SocketHandle, wrap_socket};
use base::Instant;
use bytes::Bytes;
use executor::Sleep;
use executor::io::{AsyncRead, AsyncWrite};
use h2::server::Handshake;
use h2::{Ping, PingPong, Reason};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// A pass yields to the core's other tasks after it has polled this many calls, or has run for this long.
const PASS_CALLS_MAX: usize = 256;
const PASS_TIME_MAX: Duration = Duration::from_micros(500);
/// How long a flooding client has to receive its GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// How many local resets h2 remembers, and for how long, to distinguish late frames from invalid ones. h2 uses the
/// system clock for this, so the duration is long enough not to affect a simulated run.
const LOCAL_RESETS_MAX: usize = 1024;
const LOCAL_RESET_RETENTION: Duration = Duration::from_secs(30);
/// Limit on streams that the client resets before they are accepted. The flood detector triggers earlier.
const UNACCEPTED_RESETS_MAX: usize = 8192;
/// Limit on a client's stream errors over the lifetime of a connection.
const STREAM_ERRORS_MAX: usize = 10_000;

enum Phase<S> {
    Handshake(Handshake<BufferedSocket<S>, OutMessage>),
    Open(h2::server::Connection<BufferedSocket<S>, OutMessage>),
}

/// How a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// h2 sent everything and shut the socket down. The caller should linger: closing first resets the connection if
    /// the client has sent more data, and the client may then lose the last responses.
    Graceful,
    /// An error, a flood or a timeout closed the connection.
    Aborted,
}

/// The result of polling h2 for a new request.
#[allow(clippy::large_enum_variant, reason = "nearly all events are calls; a box would cost each of them")]
enum H2Event {
    Call(Call),
    /// A request that was rejected with a response.
    Refused,
    Closed,
}

fn should_yield(polled: usize, started: Instant) -> bool {
    polled >= PASS_CALLS_MAX || executor::now().since(started) >= PASS_TIME_MAX
}

/// A future that serves an HTTP/2 connection until it closes.
pub(crate) struct Connection<S> {
    phase: Phase<S>,
    socket: SocketHandle<S>,
    calls: CallSet<Call>,
    arrivals: Arrivals,
    shared: Rc<ConnectionShared>,
    connection_waker: Arc<ConnectionWaker>,
    waker: Waker,
    timer: Option<Sleep>,
    pings: Option<PingPong>,
    ping_sent: Option<Instant>,
    window: WindowTuner,
    opened: Instant,
    last_read: Instant,
    last_written: Instant,
    /// Whether output was waiting to be written in the previous pass.
    had_output: bool,
    /// Whether h2 closed the connection without an error.
    is_graceful: bool,
    /// When a GOAWAY was sent because of a flood.
    goaway_sent: Option<Instant>,
    is_draining: bool,
    /// The connection's entry in the acceptor's counts, if an acceptor placed it.
    guard: Option<ConnectionGuard>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(crate) fn new(
        io: S,
        sniffed: Bytes,
        client: Client,
        guard: Option<ConnectionGuard>,
        core: &Rc<CoreShared>,
    ) -> Connection<S> {
        let config = &core.config;
        let memory = ConnectionMemory::new(&core.memory, config);
        let detector = FloodDetector::new(config.control_frames_burst, config.resets_burst);
        let (h2_socket, socket) = wrap_socket(io, sniffed, Some(detector), Rc::clone(&core.metrics));
        socket.bypass_buffers();
        let shared = ConnectionShared::new(core, memory, client);
        let waker = Arc::new(ConnectionWaker::default());
        core.register(&waker);
        let now = shared.now.get();
        Connection {
            phase: Phase::Handshake(builder(config, shared.memory.window.initial_bytes()).handshake(h2_socket)),
            window: WindowTuner::new(config, shared.memory.window.initial_bytes(), now),
            socket,
            calls: CallSet::new(Arc::clone(&waker)),
            arrivals: Arrivals::default(),
            shared,
            waker: Waker::from(Arc::clone(&waker)),
            connection_waker: waker,
            timer: None,
            pings: None,
            ping_sent: None,
            opened: now,
            last_read: now,
            last_written: now,
            had_output: false,
            is_graceful: false,
            goaway_sent: None,
            is_draining: false,
            guard,
        }
    }

    /// Restricts the calls of a connection that was accepted beyond the limit.
    pub(super) fn restrict(&self, provisional: Rc<super::reserve::Provisional>) {
        self.shared.provisional.get_or_init(|| provisional);
    }

    /// Returns a handle for recovering the socket after the connection has closed.
    pub(crate) fn socket(&self) -> SocketHandle<S> {
        self.socket.clone()
    }

    fn pass(&mut self) -> Poll<()> {
        let now = executor::now();
        let elapsed = now.since(self.shared.now.replace(now));
        self.socket.start_pass();
        self.socket.with_flood_detector(|detector| detector.credit_time(elapsed));
        let waker = self.waker.clone();
        let cx = &mut Context::from_waker(&waker);
        if self.poll_lifecycle(cx).is_ready() || self.drive(now, cx).is_ready() {
            return Poll::Ready(());
        }
        self.tune_window(now, cx);
        if self.shared.memory.window.has_waiters_or_loan() {
            self.keep_window_open();
        }
        if let Poll::Ready(Err(_)) = self.socket.flush(cx) {
            return Poll::Ready(());
        }
        self.record_progress();
        self.record_arrivals();
        let activity = self.socket.activity();
        if activity.has_more {
            self.connection_waker.notify();
        }
        self.poll_timeouts(now, activity, cx)
    }

    /// Drives h2 and the calls until they are idle or the pass must yield. Returns `Ready` if the connection closed.
    fn drive(&mut self, started: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let mut polled = 0;
        loop {
            loop {
                match self.poll_h2(cx) {
                    Poll::Ready(H2Event::Call(call)) => {
                        self.set_busy(true);
                        self.calls.insert(call, Call::poll);
                    }
                    Poll::Ready(H2Event::Refused) => {}
                    Poll::Ready(H2Event::Closed) => return Poll::Ready(()),
                    Poll::Pending => break,
                }
                polled += 1;
                if should_yield(polled, started) {
                    break;
                }
            }
            // A call that yields is not polled again before the time has been checked.
            polled += self.calls.poll_ready(self.connection_waker.ready_len().min(PASS_CALLS_MAX / 4), Call::poll);
            self.record_progress();
            if should_yield(polled, started) {
                // Send the finished responses in this pass, and schedule another pass for the remaining work.
                self.connection_waker.notify();
                return self.poll_frames(cx);
            }
            // `poll_ready` may have left woken calls in the queue without any new wakeup.
            if !self.connection_waker.take_woken() && self.connection_waker.ready_len() == 0 {
                return Poll::Pending;
            }
        }
    }

    /// Lets h2 read and write frames without accepting new calls.
    fn poll_frames(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.phase {
            Phase::Open(h2) => h2.poll_closed(cx).map(|closed| self.is_graceful = closed.is_ok()),
            Phase::Handshake(_) => Poll::Pending,
        }
    }

    /// Lets h2 read and write frames. Accepts a new call only if there is outbound quota for its response.
    fn poll_h2(&mut self, cx: &mut Context<'_>) -> Poll<H2Event> {
        if let Phase::Handshake(handshake) = &mut self.phase {
            match Pin::new(handshake).poll(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(_)) => return Poll::Ready(H2Event::Closed),
                Poll::Ready(Ok(mut open)) => {
                    self.pings = open.ping_pong();
                    self.phase = Phase::Open(open);
                }
            }
        }
        let Phase::Open(h2) = &mut self.phase else {
            return Poll::Pending;
        };
        if !self.shared.memory.has_outbound_quota() {
            self.shared.memory.wait_for_outbound_quota(&self.waker);
            return h2.poll_closed(cx).map(|closed| {
                self.is_graceful = closed.is_ok();
                H2Event::Closed
            });
        }
        let accepted = h2.poll_accept(cx);
        if let Poll::Ready(Some(Ok((request, _)))) = &accepted
            && request.headers().contains_key(crate::SMALL_WINDOW)
            && self.shared.memory.window.shrink()
        {
            h2.set_target_window_size(self.shared.memory.window.bytes());
            self.window.limit(self.shared.memory.window.initial_bytes());
        }
        accepted.map(|accepted| match accepted {
            Some(Ok((request, respond))) => {
                self.record_arrivals();
                let arrived = self.arrivals.accept(respond.stream_id().as_u32());
                Call::accept(request, respond, arrived, &self.shared).map_or(H2Event::Refused, H2Event::Call)
            }
            Some(Err(error)) => {
                if error.reason() == Some(Reason::ENHANCE_YOUR_CALM) && error.is_library() {
                    add(&self.shared.metrics().floods_total, 1);
                }
                H2Event::Closed
            }
            None => {
                self.is_graceful = true;
                H2Event::Closed
            }
        })
    }

    fn record_arrivals(&mut self) {
        let now = self.shared.now.get();
        self.socket.with_flood_detector(|detector| self.arrivals.record(detector.highest_stream(), now));
    }

    /// Pings the client or resizes the receive windows, if the tuner asks for it.
    fn tune_window(&mut self, now: Instant, cx: &mut Context<'_>) {
        let (Phase::Open(h2), Some(pings)) = (&mut self.phase, &mut self.pings) else { return };
        let has_pong = self.window.is_probing() && pings.poll_pong(cx).is_ready();
        match self.window.step(now, self.shared.memory.received.get(), has_pong) {
            None => return,
            Some(WindowStep::Probe) => {
                // The pong of a keepalive ping may be unconsumed. If it is still outstanding, it serves as the probe.
                let _ = pings.poll_pong(cx);
                let _ = pings.send_ping(Ping::opaque());
            }
            Some(WindowStep::Resize { stream, connection }) => {
                if !self.shared.memory.window.resize(connection) {
                    return;
                }
                h2.set_target_window_size(self.shared.memory.window.bytes());
                // This fails while earlier settings are unacknowledged. Streams then keep their window.
                let _ = h2.set_initial_window_size(stream);
                self.window.resized(connection);
            }
        }
        // h2 writes the frames in the next pass.
        self.connection_waker.notify();
    }

    /// Lets admitted messages complete beside streams that wait for memory: by a loan, or else by refusing waiting calls.
    #[cold]
    fn keep_window_open(&mut self) {
        let (window, stream_bytes) = (&self.shared.memory.window, self.window.stream_bytes());
        let before = (window.bytes(), self.calls.len());
        if !window.adjust_loan(stream_bytes) {
            self.calls.sweep(|call| {
                if !call.waits_for_memory() || window.adjust_loan(stream_bytes) {
                    return Poll::Pending;
                }
                call.refuse_for_memory();
                Poll::Ready(())
            });
            window.adjust_loan(stream_bytes);
        }
        if let Phase::Open(h2) = &mut self.phase
            && (window.bytes(), self.calls.len()) != before
        {
            h2.set_target_window_size(window.bytes());
            self.connection_waker.notify();
        }
    }

    /// Wakes the outbound waiters, and credits the flood detector for sent frames and finished calls.
    fn record_progress(&mut self) {
        let frames = self.shared.memory.flush_wakeups();
        let finished = self.shared.finished_calls.take();
        if frames > 0 {
            self.last_written = self.shared.now.get();
        }
        if frames > 0 || finished > 0 {
            self.socket.with_flood_detector(|detector| {
                detector.credit_sent_frames(frames);
                detector.credit_finished_calls(finished);
            });
        }
    }

    /// Sends GOAWAY when the server drains or closes. Returns `Ready` if the connection must be dropped.
    fn poll_lifecycle(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let phase = self.shared.core.lifecycle.phase();
        match &mut self.phase {
            Phase::Open(h2) if phase == ServerPhase::Draining && !self.is_draining => {
                self.is_draining = true;
                h2.graceful_shutdown();
                // Streams that wait for a request must notice the shutdown.
                self.calls.wake_all();
                Poll::Pending
            }
            Phase::Open(h2) if phase == ServerPhase::Closing => {
                h2.abrupt_shutdown(Reason::NO_ERROR);
                // Send the GOAWAY as far as the socket allows. The connection closes regardless.
                let _ = h2.poll_closed(cx);
                let _ = self.socket.flush(cx);
                Poll::Ready(())
            }
            Phase::Handshake(_) if phase == ServerPhase::Closing => Poll::Ready(()),
            Phase::Open(_) | Phase::Handshake(_) => Poll::Pending,
        }
    }

    /// Handles floods and expired timeouts, and sets the timer. Returns `Ready` if the connection must be dropped.
    fn poll_timeouts(&mut self, now: Instant, activity: Activity, cx: &mut Context<'_>) -> Poll<()> {
        if activity.has_read {
            self.last_read = now;
            self.ping_sent = None;
        }
        let has_output = activity.has_unwritten || self.shared.memory.outbound_bytes() > 0;
        if activity.has_written || (has_output && !self.had_output) {
            // The write timeout starts when output first appears.
            self.last_written = now;
        }
        self.had_output = has_output;
        if has_output && now.since(self.last_written) >= super::suspects::STALL_MAX && self.is_suspect(now) {
            add(&self.shared.metrics().stalled_total, 1);
            return Poll::Ready(());
        }
        if activity.flood.is_some() && self.goaway_sent.is_none() {
            add(&self.shared.metrics().floods_total, 1);
            self.abort_for_flood(now);
        }
        loop {
            let deadlines = [self.close_deadline(activity), self.next_ping(), self.shared.next_deadline()];
            match deadlines.into_iter().flatten().min() {
                Some(at) if at <= now => {
                    if self.check_timeouts(now, activity).is_ready() {
                        add(&self.shared.metrics().stalled_total, 1);
                        return Poll::Ready(());
                    }
                }
                Some(at) => {
                    self.set_timer(now, at, cx);
                    return Poll::Pending;
                }
                None => return Poll::Pending,
            }
        }
    }

    #[cold]
    fn is_suspect(&self, now: Instant) -> bool {
        self.shared.client.peer.is_some_and(|peer| self.shared.core.suspects.contains(peer, now))
    }

    /// Returns the earliest time at which a timeout closes the connection.
    fn close_deadline(&self, activity: Activity) -> Option<Instant> {
        let config = self.shared.config();
        let handshake = (!activity.has_settings).then(|| self.opened + config.handshake_timeout);
        let frame = activity.is_inside_frame.then(|| self.last_read + config.half_sent_timeout);
        let has_output = activity.has_unwritten || self.shared.memory.outbound_bytes() > 0;
        let output = has_output.then(|| self.last_written + config.stalled_write_timeout);
        let goaway = self.goaway_sent.map(|at| at + GOAWAY_TIMEOUT);
        let pong = self.ping_sent.map(|at| at + config.keepalive_timeout);
        [handshake, frame, output, goaway, pong].into_iter().flatten().min()
    }

    /// Returns when the next keepalive ping is due, unless one is outstanding.
    fn next_ping(&self) -> Option<Instant> {
        let interval = self.shared.config().keepalive_interval.filter(|_| self.ping_sent.is_none())?;
        Some(self.last_read + interval)
    }

    /// Fails timed-out calls and sends a keepalive ping if one is due. Returns `Ready` if the connection timed out.
    fn check_timeouts(&mut self, now: Instant, activity: Activity) -> Poll<()> {
        if self.close_deadline(activity).is_some_and(|at| now >= at) {
            return Poll::Ready(());
        }
        if self.next_ping().is_some_and(|at| now >= at) {
            self.ping_sent = Some(now);
            self.set_busy(self.calls.len() > 0);
            if let Some(pings) = &mut self.pings {
                // h2 sends no new ping until the previous pong is consumed. Any read counts as a pong, so no waker is
                // needed.
                let _ = pings.poll_pong(&mut Context::from_waker(Waker::noop()));
                // An error means that the previous ping is still unacknowledged, which makes this one unnecessary.
                let _ = pings.send_ping(Ping::opaque());
            }
        }
        self.shared.clear_deadline();
        self.calls.sweep(|call| call.check_timeouts(now));
        // The failed calls have responses to write.
        self.connection_waker.notify();
        Poll::Pending
    }

    fn set_timer(&mut self, now: Instant, at: Instant, cx: &mut Context<'_>) {
        // Timers never fire early, so a timer that is not due still holds the waker. If its deadline is obsolete, it
        // fires spuriously and is set again.
        let is_set = self.timer.as_ref().is_some_and(|timer| now < timer.deadline() && timer.deadline() <= at);
        if !is_set {
            let mut timer = executor::sleep_until(at);
            if Pin::new(&mut timer).poll(cx).is_ready() {
                self.connection_waker.notify();
            }
            self.timer = Some(timer);
        }
    }

    /// Tells the acceptor whether this connection is in use. The acceptor prefers cores with few such connections.
    fn set_busy(&mut self, is_busy: bool) {
        if let Some(guard) = &mut self.guard {
            guard.set_busy(is_busy);
        }
    }

    fn abort_for_flood(&mut self, now: Instant) {
        self.goaway_sent = Some(now);
        if let Phase::Open(h2) = &mut self.phase {
            h2.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
        }
        self.connection_waker.notify();
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Future for Connection<S> {
    type Output = CloseReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CloseReason> {
        self.connection_waker.start_pass(cx.waker());
        let result = self.pass();
        self.connection_waker.finish_pass();
        result.map(|()| if self.is_graceful { CloseReason::Graceful } else { CloseReason::Aborted })
    }
}

impl<S> Drop for Connection<S> {
    fn drop(&mut self) {
        self.shared.memory.close();
    }
}

fn builder(config: &ServerConfig, window_bytes: u32) -> h2::server::Builder {
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(config.stream_window_bytes)
        .max_concurrent_streams(config.streams_max)
        .max_frame_size(config.frame_bytes_max)
        .max_header_list_size(config.header_bytes_max)
        .max_concurrent_reset_streams(LOCAL_RESETS_MAX)
        .reset_stream_duration(LOCAL_RESET_RETENTION)
        .max_pending_accept_reset_streams(UNACCEPTED_RESETS_MAX)
        .max_local_error_reset_streams(Some(STREAM_ERRORS_MAX));
    // h2 closes a connection whose unread small frames exceed this. Its default follows the window, and with 64 KiB
    // allows only about 200 heartbeats or batches.
    builder.data_frame_budget((config.connection_window_bytes as usize / 2).max(1 << 20));
    if window_bytes > 0 {
        builder.initial_connection_window_size(window_bytes);
    }
    builder
}
