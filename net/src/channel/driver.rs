//! The task of a client connection. Each poll of it is one *pass*, which drives h2, flushes the socket once, and sends
//! a keepalive ping if one is due.

use crate::config::ChannelConfig;
use crate::memory::{ConnectionMemory, OutMessage};
use crate::metrics::{NetMetrics, add, sub};
use crate::socket::{Activity, BufferedSocket, SocketHandle};
use base::Instant;
use executor::Sleep;
use executor::io::{AsyncRead, AsyncWrite};
use h2::{Ping, PingPong};
use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// How a connection ended.
pub(crate) struct DriverExit {
    /// Whether the server ever sent a byte.
    pub(crate) has_read: bool,
    /// The error that h2 reported, if any.
    pub(crate) error: Option<h2::Error>,
}

/// A future that drives a client connection until it closes. It counts the connection as open, because the
/// connection may outlive its channel.
pub(crate) struct Driver<S: AsyncRead + AsyncWrite + Unpin> {
    h2: h2::client::Connection<BufferedSocket<S>, OutMessage>,
    socket: SocketHandle<S>,
    pub(crate) memory: Rc<ConnectionMemory>,
    pub(crate) open_calls: Rc<Cell<u64>>,
    metrics: Rc<NetMetrics>,
    config: ChannelConfig,
    pings: Option<PingPong>,
    ping_sent: Option<Instant>,
    /// Total bytes written before the last ping.
    pinged_bytes: u64,
    /// Total bytes written before the last acknowledged ping.
    confirmed_bytes: u64,
    timer: Option<Sleep>,
    has_read: bool,
    error: Option<h2::Error>,
    /// The time of the last read, or the start of the first call after an idle period.
    last_read: Instant,
    last_written: Instant,
    /// Whether no call was open in the previous pass.
    was_idle: bool,
    /// Whether output was waiting to be written in the previous pass.
    had_output: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<S> {
    pub(crate) fn new(
        mut h2: h2::client::Connection<BufferedSocket<S>, OutMessage>,
        socket: SocketHandle<S>,
        memory: Rc<ConnectionMemory>,
        metrics: Rc<NetMetrics>,
        config: ChannelConfig,
    ) -> Driver<S> {
        add(&metrics.connections, 1);
        let pings = h2.ping_pong();
        let now = executor::now();
        Driver {
            h2,
            socket,
            memory,
            open_calls: Rc::default(),
            metrics,
            config,
            pings,
            ping_sent: None,
            pinged_bytes: 0,
            confirmed_bytes: 0,
            timer: None,
            has_read: false,
            error: None,
            last_read: now,
            last_written: now,
            was_idle: true,
            had_output: false,
        }
    }

    fn pass(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.socket.start_pass();
        if let Poll::Ready(closed) = Pin::new(&mut self.h2).poll(cx) {
            self.error = closed.err();
            self.has_read |= self.socket.activity().has_read;
            return Poll::Ready(());
        }
        let frames = self.memory.flush_wakeups();
        if let Poll::Ready(Err(_)) = self.socket.flush(cx) {
            return Poll::Ready(());
        }
        let activity = self.socket.activity();
        if activity.has_more {
            cx.waker().wake_by_ref();
        }
        self.poll_timeouts(executor::now(), activity, frames > 0, cx)
    }

    /// Returns the timeout of the last ping. The ping queues behind earlier writes, so their transfer time is added. No
    /// time is added before the server's first bytes, which it sends without waiting for those writes.
    fn ping_timeout(&self) -> Duration {
        let rate = self.config.keepalive_bytes_per_second.filter(|_| self.has_read).unwrap_or(0);
        let millis = (self.pinged_bytes - self.confirmed_bytes).saturating_mul(1000).checked_div(rate).unwrap_or(0);
        self.config.keepalive_timeout + Duration::from_millis(millis).min(self.config.stalled_write_timeout)
    }

    /// Sends keepalive pings and sets the timer. Returns `Ready` if the server has stopped reading or acknowledging
    /// pings.
    fn poll_timeouts(&mut self, now: Instant, activity: Activity, sent_frames: bool, cx: &mut Context<'_>) -> Poll<()> {
        let is_idle = self.open_calls.get() == 0;
        if activity.has_read || (self.was_idle && !is_idle) {
            self.has_read |= activity.has_read;
            self.last_read = now;
            self.ping_sent = None;
        }
        self.was_idle = is_idle;
        let has_output = activity.has_unwritten || self.memory.outbound_bytes() > 0;
        if activity.has_written || sent_frames || (has_output && !self.had_output) {
            self.last_written = now;
        }
        self.had_output = has_output;
        let output = has_output.then(|| self.last_written + self.config.stalled_write_timeout);
        let mut ping = match (self.ping_sent, self.config.keepalive_interval) {
            (Some(sent), _) => Some(sent + self.ping_timeout()),
            (None, Some(interval)) if !is_idle => Some(self.last_read + interval),
            (None, _) => None,
        };
        if self.ping_sent.is_none() && ping.is_some_and(|at| at <= now) {
            self.ping_sent = Some(now);
            if let Some(pings) = &mut self.pings {
                // h2 sends no new ping until the previous pong is consumed. Any read counts as a pong, so no waker is
                // needed.
                if pings.poll_pong(&mut Context::from_waker(Waker::noop())).is_ready() {
                    self.confirmed_bytes = self.pinged_bytes;
                }
                // An error means that the previous ping is still unacknowledged.
                if pings.send_ping(Ping::opaque()).is_ok() {
                    self.pinged_bytes = activity.written_bytes;
                }
                cx.waker().wake_by_ref();
            }
            ping = Some(now + self.ping_timeout());
        }
        let Some(at) = output.into_iter().chain(ping).min() else {
            return Poll::Pending;
        };
        if at <= now {
            return Poll::Ready(());
        }
        let is_set = self.timer.as_ref().is_some_and(|timer| now < timer.deadline() && timer.deadline() <= at);
        if !is_set {
            let mut timer = executor::sleep_until(at);
            if Pin::new(&mut timer).poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            self.timer = Some(timer);
        }
        Poll::Pending
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Future for Driver<S> {
    type Output = DriverExit;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<DriverExit> {
        self.pass(cx).map(|()| DriverExit { has_read: self.has_read, error: self.error.take() })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Drop for Driver<S> {
    fn drop(&mut self) {
        self.memory.close();
        sub(&self.metrics.connections, 1);
    }
}
