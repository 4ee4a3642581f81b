//! Tests over an in-memory pipe with configurable read, write and buffer sizes.

use super::*;
use crate::tls::testing::Authority;
use std::assert_matches;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Waker;

/// One direction of a pipe.
#[derive(Default)]
struct PipeBuffer {
    bytes: VecDeque<u8>,
    is_closed: bool,
    writes: usize,
}

/// One end of a pipe. The tests poll both ends alternately, so it needs no waker.
struct PipeEnd {
    from: Rc<RefCell<PipeBuffer>>,
    to: Rc<RefCell<PipeBuffer>>,
    /// Maximum bytes per read.
    read_max: usize,
    /// Maximum bytes per write.
    write_max: usize,
    /// Maximum bytes buffered in the pipe.
    capacity: usize,
}

impl AsyncRead for PipeEnd {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut pipe = self.from.borrow_mut();
        if pipe.bytes.is_empty() && !pipe.is_closed {
            return Poll::Pending;
        }
        let count = pipe.bytes.len().min(out.remaining()).min(self.read_max);
        out.put_slice(&pipe.bytes.drain(..count).collect::<Vec<_>>());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PipeEnd {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut pipe = self.to.borrow_mut();
        let count = bytes.len().min(self.write_max).min(self.capacity - pipe.bytes.len());
        if count == 0 {
            return Poll::Pending;
        }
        pipe.bytes.extend(&bytes[..count]);
        pipe.writes += 1;
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let most = slices.iter().flat_map(|slice| slice.iter().copied()).take(self.write_max);
        self.poll_write(cx, &most.collect::<Vec<_>>())
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.to.borrow_mut().is_closed = true;
        Poll::Ready(Ok(()))
    }
}

/// Returns a client and a server before their handshake.
fn pair(read_max: usize, write_max: usize, capacity: usize) -> (TlsStream<PipeEnd>, TlsStream<PipeEnd>) {
    let authority = Authority::new();
    let tls = authority.node("node").tls();
    let pipes = [Rc::<RefCell<PipeBuffer>>::default(), Rc::<RefCell<PipeBuffer>>::default()];
    let end = |from: usize| {
        let (from, to) = (Rc::clone(&pipes[from]), Rc::clone(&pipes[1 - from]));
        PipeEnd { from, to, read_max, write_max, capacity }
    };
    let name = ServerName::try_from("localhost").expect("a name");
    let client = TlsStream::client(end(0), name, tls.client(crate::tls::Alpn::Http2)).expect("settings");
    (client, TlsStream::server(end(1), Bytes::new(), tls.server()).expect("settings"))
}

fn complete_handshake(client: &mut TlsStream<PipeEnd>, server: &mut TlsStream<PipeEnd>) {
    let cx = &mut Context::from_waker(Waker::noop());
    for _ in 0..100_000 {
        let (ours, theirs) = (client.poll_handshake(cx), server.poll_handshake(cx));
        if let (Poll::Ready(ours), Poll::Ready(theirs)) = (ours, theirs) {
            ours.expect("the client handshake succeeds");
            theirs.expect("the server handshake succeeds");
            return;
        }
    }
    panic!("the handshake did not finish");
}

fn read(stream: &mut TlsStream<PipeEnd>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
    let mut out = ReadBuf::new(bytes);
    let read = Pin::new(stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut out);
    read.map_ok(|()| out.filled().len())
}

#[test]
fn data_survives_any_fragmentation() {
    for (read_max, write_max, capacity) in [(1, 1, 100), (7, 5000, 10_000), (1 << 20, 1 << 20, 1 << 20)] {
        let len = if read_max == 1 { 3000 } else { 300_000 };
        let (mut client, mut server) = pair(read_max, write_max, capacity);
        complete_handshake(&mut client, &mut server);
        let cx = &mut Context::from_waker(Waker::noop());
        let sent: Vec<u8> = (0..len).map(|i: u32| (i % 251) as u8).collect();
        let (mut left, mut got, mut buffer) = (&sent[..], Vec::new(), vec![0; 50_000]);
        while got.len() < sent.len() {
            if let Poll::Ready(taken) = Pin::new(&mut client).poll_write(cx, left) {
                left = &left[taken.expect("open")..];
            }
            let _ = Pin::new(&mut client).poll_flush(cx);
            if let Poll::Ready(read) = read(&mut server, &mut buffer) {
                got.extend_from_slice(&buffer[..read.expect("open")]);
            }
        }
        assert!(got == sent, "{read_max} {write_max} {capacity}");
    }
}

#[test]
fn large_writes_and_reads_use_one_socket_call_each() {
    let (mut client, mut server) = pair(1 << 20, 1 << 20, 1 << 20);
    complete_handshake(&mut client, &mut server);
    let before = client.io.to.borrow().writes;
    let cx = &mut Context::from_waker(Waker::noop());
    let taken = Pin::new(&mut client).poll_write(cx, &[7; 100_000]);
    assert_matches!(taken, Poll::Ready(Ok(WRITE_BYTES_MAX)));
    assert_eq!(client.io.to.borrow().writes, before + 1);
    // A 64 KiB socket read holds three complete records and most of the fourth.
    let mut buffer = vec![0; 100_000];
    assert_matches!(read(&mut server, &mut buffer), Poll::Ready(Ok(49_152)));
    assert_matches!(read(&mut server, &mut buffer), Poll::Ready(Ok(16_384)));
    assert!(read(&mut server, &mut buffer).is_pending());
}

#[test]
fn buffering_for_a_slow_socket_is_bounded() {
    let (mut client, mut server) = pair(1 << 20, 1 << 20, 20_000);
    complete_handshake(&mut client, &mut server);
    let cx = &mut Context::from_waker(Waker::noop());
    let first = Pin::new(&mut client).poll_write(cx, &[7; 1 << 20]);
    assert_matches!(first, Poll::Ready(Ok(WRITE_BYTES_MAX)));
    assert!(Pin::new(&mut client).poll_write(cx, &[7; 1 << 20]).is_pending(), "the first write is unsent");
    assert!(Pin::new(&mut client).poll_flush(cx).is_pending());
}

#[test]
fn eof_without_close_notify_is_an_error() {
    for sends_close_notify in [true, false] {
        let (mut client, mut server) = pair(1 << 20, 1 << 20, 1 << 20);
        complete_handshake(&mut client, &mut server);
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(Pin::new(&mut client).poll_write(cx, b"last").is_ready());
        if sends_close_notify {
            assert!(Pin::new(&mut client).poll_shutdown(cx).is_ready());
        } else {
            client.io.to.borrow_mut().is_closed = true;
        }
        let mut buffer = [0; 100];
        assert_matches!(read(&mut server, &mut buffer), Poll::Ready(Ok(4)), "earlier data is delivered");
        for _ in 0..2 {
            match read(&mut server, &mut buffer) {
                Poll::Ready(Ok(0)) => assert!(sends_close_notify),
                Poll::Ready(Err(error)) => {
                    assert!(!sends_close_notify && error.kind() == io::ErrorKind::UnexpectedEof, "{error}");
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

#[test]
fn a_corrupt_record_fails_all_later_reads_and_sends_an_alert() {
    let (mut client, mut server) = pair(1 << 20, 1 << 20, 1 << 20);
    complete_handshake(&mut client, &mut server);
    let cx = &mut Context::from_waker(Waker::noop());
    assert!(Pin::new(&mut client).poll_write(cx, b"good").is_ready());
    let good = client.io.to.borrow().bytes.len();
    assert!(Pin::new(&mut client).poll_write(cx, b"bad").is_ready());
    client.io.to.borrow_mut().bytes[good + 7] ^= 1;
    let mut buffer = [0; 100];
    assert_matches!(read(&mut server, &mut buffer), Poll::Ready(Ok(4)), "earlier data is delivered");
    for _ in 0..2 {
        assert_matches!(read(&mut server, &mut buffer), Poll::Ready(Err(_)));
    }
    let alert = read(&mut client, &mut buffer);
    assert_matches!(&alert, Poll::Ready(Err(error)) if error.to_string().contains("BadRecordMac"));
}
