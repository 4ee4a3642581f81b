//! Tests of the event loop on rings with the smallest queues, which reach conditions that default sizes rarely do.

use std::future::poll_fn;
use std::io::{IoSlice, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, mpsc};

use futures_util::FutureExt;
use futures_util::future::join_all;
use socket2::SockRef;
use tokio::io::ReadBuf;

use super::*;
use crate::system::direct_file::{BUFFERED_ALLOWED, DirectFile};
use crate::system::probe;
use crate::types::future::reschedule;
use crate::types::log::LogIo;
use crate::types::{AlignedBuf, FillRate, IoChoice, LogSync};

const TINY: RingSizes = RingSizes { submissions: 2, completions: 2, buffers: 2, buffer_bytes: 512 };

/// Runs `test` on a tiny ring of each mode that the kernel allows.
pub(super) fn on_rings<F: Future<Output = ()> + 'static>(test: impl Fn(Rc<Ring>) -> F + Copy + 'static) {
    let modes = match probe::select(IoChoice::Uring).map(|selected| selected.mode) {
        Ok(RingMode::Full) => &[RingMode::Full, RingMode::Basic][..],
        Ok(RingMode::Basic) => &[RingMode::Basic],
        Err(error) => return test_support::skip(error),
    };
    for mode in modes {
        let (idle_spin, worker_cpus, metrics) = (Duration::ZERO, CpuSet::allowed(), Rc::default());
        let settings = Settings { mode: *mode, sizes: TINY, idle_spin, worker_cpus, metrics };
        run(settings, |result| result.is_ok(), async move { test(Ring::current()).await }).expect("the ring starts");
    }
}

/// Returns a stream on the ring and its blocking peer, both with small socket buffers.
fn pair() -> (Stream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let peer = TcpStream::connect(listener.local_addr().expect("address")).expect("connect");
    let (own, _) = listener.accept().expect("accept");
    for socket in [&own, &peer] {
        SockRef::from(socket).set_send_buffer_size(16 << 10).expect("a smaller buffer");
    }
    (Stream::new(own), peer)
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

async fn read(stream: &Stream) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 10_000];
    let mut into = ReadBuf::new(&mut bytes);
    poll_fn(|cx| stream.poll_read(cx, &mut into)).await?;
    Ok(into.filled().to_vec())
}

async fn read_to_end(stream: &Stream) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        match read(stream).await.expect("read") {
            bytes if bytes.is_empty() => return all,
            bytes => all.extend(bytes),
        }
    }
}

async fn write_all(stream: &Stream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        bytes = &bytes[poll_fn(|cx| stream.poll_write(cx, &[IoSlice::new(bytes)])).await?..];
    }
    Ok(())
}

async fn sleep(millis: u64) {
    Timer::at(monotonic_nanos() + millis * 1_000_000).await;
}

pub(super) async fn until(condition: impl Fn() -> bool) {
    for _ in 0..60_000 {
        if condition() {
            return;
        }
        sleep(1).await;
    }
    panic!("the condition never held");
}

/// Runs `work` on a thread. The wait uses no timer, so a lost wake-up hangs the test.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = crate::sync::oneshot::oneshot();
    std::thread::spawn(move || sender.send(work()));
    receiver.await
}

/// Waits until only the eventfd read and this wait's own timeouts are in flight.
async fn until_sockets_are_released(ring: &Ring) {
    until(|| ring.ops_in_flight() == 1).await;
}

/// Writes until the stream stops accepting bytes. Returns the number that it accepted.
async fn fill(stream: &Stream) -> usize {
    let (bytes, mut written) = (pattern(251 * 1000), 0);
    loop {
        let before = written;
        while let Some(count) =
            poll_fn(|cx| stream.poll_write(cx, &[IoSlice::new(&bytes[written % 251..])])).now_or_never()
        {
            written += count.expect("write");
        }
        if written == before {
            return written;
        }
        sleep(20).await;
    }
}

#[test]
fn exhausted_buffers_and_an_overflowing_completion_queue_lose_no_bytes() {
    on_rings(async |ring| {
        let (streams, peers): (Vec<_>, Vec<_>) = (0..40).map(|_| pair()).unzip();
        for mut peer in peers {
            peer.write_all(&pattern(9_000)).expect("fits into the socket");
        }
        for received in join_all(streams.iter().map(read_to_end)).await {
            assert!(received == pattern(9_000));
        }
        assert!(ring.metrics().ring_overflows_total.get() > 0);
        assert_eq!(ring.metrics().ring_buffer_shortages_total.get() > 0, ring.mode() == RingMode::Full);
    });
}

#[test]
fn a_short_send_continues_without_any_other_event() {
    on_rings(async |_| {
        const LEN: usize = 250 << 10;
        let (stream, mut peer) = pair();
        // The stream accepts this write whole, so no task waits for the socket and no timer runs.
        write_all(&stream, &pattern(LEN)).now_or_never().expect("buffered").expect("write");
        let received = on_thread(move || {
            std::thread::sleep(Duration::from_millis(50));
            let mut bytes = vec![0; LEN];
            peer.read_exact(&mut bytes).map(|()| bytes)
        });
        assert!(received.await.expect("read") == pattern(LEN));
    });
}

#[test]
fn a_request_and_its_response_take_one_system_call() {
    on_rings(async |ring| {
        const REQUESTS: u64 = 200;
        let (stream, mut peer) = pair();
        let client = std::thread::spawn(move || {
            for _ in 0..REQUESTS {
                peer.write_all(b"?").and_then(|()| peer.read_exact(&mut [0])).expect("a round trip");
            }
        });
        while !read(&stream).await.expect("read").is_empty() {
            write_all(&stream, b"!").await.expect("write");
        }
        client.join().expect("no panic");
        let per_request = if ring.mode() == RingMode::Full { 1 } else { 3 };
        let enters = ring.metrics().ring_enters_total.get();
        assert!(enters <= per_request * REQUESTS + 10, "{enters} calls in {:?}", ring.mode());
    });
}

#[test]
fn backpressure_on_one_connection_does_not_affect_another() {
    on_rings(async |_| {
        const LEN: usize = 64 << 20;
        let ((unread, mut flooder), (other, mut peer)) = (pair(), pair());
        assert!(read(&unread).now_or_never().is_none(), "receiving starts");
        flooder.set_write_timeout(Some(Duration::from_millis(300))).expect("a timeout");
        let sent = on_thread(move || {
            let (bytes, mut sent) = (pattern(251 * 1000), 0);
            while sent < LEN
                && let Ok(count) = flooder.write(&bytes[sent % 251..])
            {
                sent += count;
            }
            sent
        });
        let sent = sent.await;
        assert!(sent < LEN, "nothing stopped the peer");
        peer.write_all(b"other").expect("write");
        assert_eq!(read(&other).await.expect("read"), b"other");
        assert!(read_to_end(&unread).await == pattern(sent));
    });
}

#[test]
fn a_stream_dropped_during_a_receive_is_closed() {
    on_rings(async |ring| {
        for turns in 0..20 {
            let (stream, mut peer) = pair();
            assert!(read(&stream).now_or_never().is_none());
            for _ in 0..turns % 2 {
                sleep(1).await;
            }
            drop(stream);
            assert_eq!(on_thread(move || peer.read(&mut [0]).expect("read")).await, 0);
        }
        until_sockets_are_released(&ring).await;
    });
}

#[test]
fn a_stream_dropped_during_a_send_delivers_the_accepted_bytes() {
    on_rings(async |ring| {
        let (stream, mut peer) = pair();
        let written = fill(&stream).await;
        drop(stream);
        let received = on_thread(move || {
            let mut bytes = Vec::new();
            peer.read_to_end(&mut bytes).map(|_| bytes)
        });
        assert!(received.await.expect("read") == pattern(written));
        until_sockets_are_released(&ring).await;
    });
}

#[test]
fn a_dropped_stream_resets_a_peer_that_never_reads() {
    on_rings(async |ring| {
        let (stream, peer) = pair();
        fill(&stream).await;
        drop(stream);
        // A blocking read could stop the ring between two operations of the stream, which would then never close.
        let is_reset = |error: io::Error| error.kind() == io::ErrorKind::ConnectionReset;
        until(|| peer.take_error().expect("an open socket").is_some_and(is_reset)).await;
        until_sockets_are_released(&ring).await;
    });
}

#[test]
fn a_reset_fails_the_waiting_reader_and_writer() {
    on_rings(async |_| {
        let ((reader, first), (writer, second)) = (pair(), pair());
        assert!(read(&reader).now_or_never().is_none());
        fill(&writer).await;
        for peer in [first, second] {
            SockRef::from(&peer).set_linger(Some(Duration::ZERO)).expect("a reset on close");
        }
        assert_eq!(read(&reader).await.expect_err("reset").kind(), io::ErrorKind::ConnectionReset);
        assert!(write_all(&writer, &pattern(1 << 20)).await.is_err());
    });
}

#[test]
fn a_shutdown_follows_the_last_byte() {
    on_rings(async |_| {
        let (stream, mut peer) = pair();
        let (sender, received) = mpsc::channel();
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            peer.read_to_end(&mut bytes).expect("read");
            sender.send(bytes).expect("the test waits");
            peer.shutdown(Shutdown::Write).expect("shutdown");
        });
        write_all(&stream, &pattern(1 << 20)).await.expect("write");
        poll_fn(|cx| stream.poll_shutdown(cx)).await.expect("shutdown");
        assert!(read_to_end(&stream).await.is_empty());
        assert!(received.recv().expect("sent") == pattern(1 << 20));
    });
}

#[test]
fn cancelled_accepts_and_connects_release_their_sockets() {
    on_rings(async |ring| {
        let socket = TcpListener::bind("127.0.0.1:0").expect("bind");
        let address = socket.local_addr().expect("address");
        // With a full backlog, further connects wait.
        SockRef::from(&socket).listen(0).expect("listen");
        let mut connects: Vec<_> = (0..8).map(|_| Box::pin(connect(address))).collect();
        let listener = Listener::new(TcpListener::bind("127.0.0.1:0").expect("bind"));
        assert!(listener.accept().now_or_never().is_none());
        connects.iter_mut().for_each(|connect| assert!(connect.now_or_never().is_none()));
        sleep(20).await;
        assert!(ring.ops_in_flight() > 2, "connects are waiting");
        drop((connects, listener));
        until_sockets_are_released(&ring).await;
    });
}

#[test]
fn a_connection_in_use_is_not_handed_off() {
    on_rings(async |_| {
        let (stream, _peer) = pair();
        assert!(stream.as_fd().try_clone_to_owned().is_ok() && read(&stream).now_or_never().is_none());
        assert_eq!(stream.into_fd().expect_err("in use").kind(), io::ErrorKind::InvalidInput);
    });
}

#[test]
fn no_wake_up_from_another_thread_is_lost() {
    on_rings(async |_| {
        let (requests, queue) = mpsc::channel::<crate::sync::oneshot::OneshotSender<()>>();
        let thread = std::thread::spawn(move || {
            // Spin, so that the wake-up races with the core going to sleep.
            loop {
                match queue.try_recv() {
                    Ok(sender) => sender.send(()),
                    Err(mpsc::TryRecvError::Empty) => std::thread::yield_now(),
                    Err(mpsc::TryRecvError::Disconnected) => return,
                }
            }
        });
        for round in 0..5_000 {
            let (sender, receiver) = crate::sync::oneshot::oneshot();
            requests.send(sender).expect("the thread listens");
            if round % 2 == 0 {
                reschedule().await;
            }
            receiver.await;
        }
        drop(requests);
        thread.join().expect("no panic");
    });
}

#[test]
fn an_earlier_timer_replaces_the_armed_one() {
    on_rings(async |ring| {
        let mut late = Timer::at(monotonic_nanos() + 86_400_000_000_000);
        assert!((&mut late).now_or_never().is_none());
        for _ in 0..10 {
            on_thread(|| std::thread::sleep(Duration::from_millis(2))).await;
            sleep(1).await;
        }
        assert!(ring.ops_in_flight() <= 2, "replaced timeouts are cancelled");
    });
}

#[test]
fn a_failed_file_operation_is_reported_and_the_next_one_runs() {
    on_rings(async |_| {
        BUFFERED_ALLOWED.store(true, std::sync::atomic::Ordering::Relaxed);
        let directory = tempfile::tempdir().expect("a directory");
        let direct = DirectFile::create(&directory.path().join("log"), 8192, LogSync::Fdatasync, FillRate::Full);
        let file = File::new(Arc::new(direct.expect("create")));
        let write = |offset| LogIo::Write { offset, bytes: AlignedBuf::zeroed(4096), sync: true };
        let beyond_any_file = file.start(write(i64::MAX as u64 - 4095));
        let beyond_the_end = file.start(LogIo::Read { offset: 4096, bytes: AlignedBuf::zeroed(8192) });
        let good = file.start(write(0));
        assert!(beyond_any_file.await.expect_err("refused").raw_os_error().is_some());
        assert_eq!(beyond_the_end.await.expect_err("short").kind(), io::ErrorKind::UnexpectedEof);
        good.await.expect("write");
    });
}
