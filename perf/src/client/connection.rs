//! Moves the bytes of one connection between its socket and a sans-I/O protocol.
//!
//! The socket is written after all runnable tasks have queued their requests, so concurrent requests share one write.

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use anyhow::{Context as _, Result};
use executor::io::{AsyncRead, AsyncWrite, ReadBuf};
use executor::{Class, Task};

/// Size of the receive buffer. It holds many frames of the maximum size.
const INPUT_BYTES: usize = 256 << 10;

/// The client side of a sans-I/O protocol.
pub(crate) trait Protocol: 'static {
    /// Returns the bytes to send. The caller empties the buffer when it takes them.
    fn output(&mut self) -> &mut Vec<u8>;
    /// Parses received bytes and returns how many were consumed. The remainder is an incomplete message.
    ///
    /// # Errors
    /// Fails on a protocol violation, which closes the connection.
    fn receive(&mut self, bytes: &[u8]) -> Result<usize>;
    /// Fails all pending requests with `reason` after the connection has closed.
    fn close(&mut self, reason: &str);
}

/// An open connection. Dropping it closes the socket.
pub(crate) struct Connection<P> {
    protocol: Rc<RefCell<P>>,
    waker_slot: Rc<RefCell<Option<Waker>>>,
    io_task: Option<Task<()>>,
}

impl<P: Protocol> Connection<P> {
    /// Connects to `address` and sends the initial output of `protocol`.
    pub(crate) async fn open(address: SocketAddr, tls: Option<&net::Tls>, protocol: P) -> Result<Self> {
        let stream = net::Transport::dial(&address.to_string(), tls).await;
        let stream = stream.with_context(|| format!("failed to connect to {address}"))?;
        let (protocol, waker_slot) = (Rc::new(RefCell::new(protocol)), Rc::new(RefCell::new(None)));
        let (shared, task_waker) = (Rc::clone(&protocol), Rc::clone(&waker_slot));
        let io_task = executor::spawn_local(Class::Foreground, async move {
            let mut io_task =
                SocketIo { stream, input: vec![0; INPUT_BYTES], input_len: 0, output: Vec::new(), sent: 0 };
            let reason = poll_fn(|cx| {
                task_waker.replace(Some(cx.waker().clone()));
                io_task.poll(cx, &shared)
            });
            let reason = format!("{address}: {}", reason.await);
            shared.borrow_mut().close(&reason);
        });
        Ok(Connection { protocol, waker_slot, io_task: Some(io_task) })
    }

    /// Calls `f` on the protocol and wakes the I/O task to send any new output.
    pub(crate) fn with<T>(&self, f: impl FnOnce(&mut P) -> T) -> T {
        let result = f(&mut self.protocol.borrow_mut());
        if let Some(waker) = self.waker_slot.take() {
            waker.wake();
        }
        result
    }

    /// Calls `f` on the protocol without waking the I/O task. `f` must not queue output.
    pub(crate) fn inspect<T>(&self, f: impl FnOnce(&mut P) -> T) -> T {
        f(&mut self.protocol.borrow_mut())
    }

    /// Waits until `poll` is ready. `poll` must not queue output.
    pub(crate) async fn wait<T>(&self, mut poll: impl FnMut(&mut P, &mut Context<'_>) -> Poll<T>) -> T {
        poll_fn(|cx| poll(&mut self.protocol.borrow_mut(), cx)).await
    }
}

impl<P> Drop for Connection<P> {
    fn drop(&mut self) {
        if let Some(io_task) = self.io_task.take() {
            io_task.cancel();
        }
    }
}

/// A response that may be incomplete, and the task that waits for it.
#[derive(Default)]
pub(crate) struct PendingResponse<T> {
    pub(crate) response: T,
    pub(crate) is_finished: bool,
    waker: Option<Waker>,
}

impl<T> PendingResponse<T> {
    /// Marks the response as finished and wakes the task.
    pub(crate) fn finish(&mut self) {
        self.is_finished = true;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns `Ready` if the response is finished, or else registers the task's waker.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_finished {
            return Poll::Ready(());
        }
        self.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

struct SocketIo {
    stream: net::Transport,
    input: Vec<u8>,
    input_len: usize,
    output: Vec<u8>,
    sent: usize,
}

impl SocketIo {
    /// Sends and receives until the socket would block. Returns `Ready` with the reason when the connection closes.
    fn poll(&mut self, cx: &mut Context<'_>, protocol: &RefCell<impl Protocol>) -> Poll<String> {
        loop {
            if let Err(error) = self.send(cx, protocol) {
                return Poll::Ready(error.to_string());
            }
            let mut buffer = ReadBuf::new(&mut self.input[self.input_len..]);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(error)) => return Poll::Ready(error.to_string()),
                Poll::Ready(Ok(())) if buffer.filled().is_empty() => {
                    return Poll::Ready("the server closed the connection".into());
                }
                Poll::Ready(Ok(())) => self.input_len += buffer.filled().len(),
            }
            match protocol.borrow_mut().receive(&self.input[..self.input_len]) {
                Err(error) => return Poll::Ready(format!("{error:#}")),
                Ok(taken) => {
                    self.input.copy_within(taken..self.input_len, 0);
                    self.input_len -= taken;
                }
            }
        }
    }

    /// Writes until the output is empty or the socket would block.
    fn send(&mut self, cx: &mut Context<'_>, protocol: &RefCell<impl Protocol>) -> std::io::Result<()> {
        loop {
            if self.sent == self.output.len() {
                self.output.clear();
                self.sent = 0;
                std::mem::swap(&mut self.output, protocol.borrow_mut().output());
                if self.output.is_empty() {
                    let flushed = Pin::new(&mut self.stream).poll_flush(cx);
                    return if let Poll::Ready(result) = flushed { result } else { Ok(()) };
                }
            }
            match Pin::new(&mut self.stream).poll_write(cx, &self.output[self.sent..]) {
                Poll::Ready(written) => self.sent += written?,
                Poll::Pending => return Ok(()),
            }
        }
    }
}
