//! Carries the bytes of one connection between its socket and a protocol that does no I/O by itself.
//!
//! Requests are written when the tasks that had something to ask have run: what is ready together travels in one write.

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use executor::io::{AsyncRead, AsyncWrite, ReadBuf};
use executor::{Class, Task};

/// Bytes that wait to be taken apart; many frames of the largest size.
const INPUT_BYTES: usize = 256 << 10;

/// A client's half of a protocol: bytes in, bytes out.
pub(crate) trait Protocol: 'static {
    /// What is to be sent; whoever takes it leaves the buffer empty.
    fn output(&mut self) -> &mut Vec<u8>;
    /// Takes what has arrived; returns how many bytes it took. The rest is no whole message yet.
    ///
    /// # Errors
    /// What the server must not send. The connection ends with it.
    fn receive(&mut self, bytes: &[u8]) -> Result<usize, String>;
    /// The connection has ended: tells everybody who waits why.
    fn end(&mut self, why: &str);
}

/// A connection in use. It closes when this is dropped.
pub(crate) struct Connection<P> {
    protocol: Rc<RefCell<P>>,
    bell: Rc<RefCell<Option<Waker>>>,
    pump: Option<Task<()>>,
}

impl<P: Protocol> Connection<P> {
    /// Connects to `address` and begins with what `protocol` has to say.
    ///
    /// # Errors
    /// Why it cannot be reached.
    pub(crate) async fn open(address: SocketAddr, tls: Option<&net::Tls>, protocol: P) -> Result<Self, String> {
        let stream = net::Transport::dial(&address.to_string(), tls).await;
        let stream = stream.map_err(|error| format!("{address}: {error}"))?;
        let (protocol, bell) = (Rc::new(RefCell::new(protocol)), Rc::new(RefCell::new(None)));
        let (shared, rung) = (Rc::clone(&protocol), Rc::clone(&bell));
        let pump = executor::spawn_local(Class::Foreground, async move {
            let mut pump = Pump { stream, input: vec![0; INPUT_BYTES], filled: 0, output: Vec::new(), sent: 0 };
            let why = poll_fn(|cx| {
                rung.replace(Some(cx.waker().clone()));
                pump.poll(cx, &shared)
            });
            let why = format!("{address}: {}", why.await);
            shared.borrow_mut().end(&why);
        });
        Ok(Connection { protocol, bell, pump: Some(pump) })
    }

    /// Speaks to the protocol, which may have something to send then.
    pub(crate) fn with<T>(&self, speak: impl FnOnce(&mut P) -> T) -> T {
        let said = speak(&mut self.protocol.borrow_mut());
        if let Some(waker) = self.bell.take() {
            waker.wake();
        }
        said
    }

    /// Looks at the protocol; it has nothing new to send.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&mut P) -> T) -> T {
        look(&mut self.protocol.borrow_mut())
    }
}

impl<P> Drop for Connection<P> {
    fn drop(&mut self) {
        if let Some(pump) = self.pump.take() {
            pump.cancel();
        }
    }
}

/// Somebody who waits for an answer, and what there is of it.
#[derive(Default)]
pub(crate) struct Waiting<T> {
    pub(crate) answer: T,
    pub(crate) is_over: bool,
    waker: Option<Waker>,
}

impl<T> Waiting<T> {
    /// Nothing more will come.
    pub(crate) fn finish(&mut self) {
        self.is_over = true;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Whether it is over; if not, the task is woken when it is.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_over {
            return Poll::Ready(());
        }
        self.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

struct Pump {
    stream: net::Transport,
    input: Vec<u8>,
    filled: usize,
    output: Vec<u8>,
    sent: usize,
}

impl Pump {
    /// Moves what can be moved. Ready when the connection has ended, with the reason.
    fn poll(&mut self, cx: &mut Context<'_>, protocol: &RefCell<impl Protocol>) -> Poll<String> {
        loop {
            if let Err(error) = self.send(cx, protocol) {
                return Poll::Ready(error.to_string());
            }
            let mut buffer = ReadBuf::new(&mut self.input[self.filled..]);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(error)) => return Poll::Ready(error.to_string()),
                Poll::Ready(Ok(())) if buffer.filled().is_empty() => {
                    return Poll::Ready("the server closed the connection".into());
                }
                Poll::Ready(Ok(())) => self.filled += buffer.filled().len(),
            }
            match protocol.borrow_mut().receive(&self.input[..self.filled]) {
                Err(why) => return Poll::Ready(why),
                Ok(taken) => {
                    self.input.copy_within(taken..self.filled, 0);
                    self.filled -= taken;
                }
            }
        }
    }

    /// Writes until there is nothing left, or no room.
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
