//! Measures the TCP round-trip time over loopback, the lower bound for any request, and the cost of sending.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use crate::load::latency::{Latency, LatencySummary};
use crate::server::cpus::Cpus;
use crate::server::proc_stats::thread_cpu_nanos;

const MESSAGE_BYTES: usize = 100;
/// Size of a write that carries a few scan responses.
const SEND_BYTES: usize = 64 << 10;

/// Echoes a message repeatedly between a thread on the server's CPU and a thread on the generator's CPU.
pub(super) fn round_trips(cpus: Cpus, window: Duration) -> io::Result<LatencySummary> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::scope(|scope| {
        let server = scope.spawn(move || run_server(&listener, cpus));
        let client = scope.spawn(move || {
            cpus.pin_to_generator();
            run_client(&TcpStream::connect(address)?, window)
        });
        let latency = client.join().expect("the client thread panicked")?;
        server.join().expect("the server thread panicked")?;
        Ok(latency.summary())
    })
}

/// Returns the calling thread's CPU nanoseconds per byte that it sends to a thread on the generator's CPU.
pub(super) fn send_byte_nanos(cpus: Cpus, window: Duration) -> io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let (receiver, _) = listener.accept()?;
    thread::scope(|scope| {
        scope.spawn(move || {
            cpus.pin_to_generator();
            io::copy(&mut io::BufReader::with_capacity(4 * SEND_BYTES, receiver), &mut io::sink())
        });
        let (chunk, mut bytes) = (vec![0; SEND_BYTES], 0);
        let (started, cpu) = (executor::now(), thread_cpu_nanos());
        while bytes == 0 || executor::now().since(started) < window {
            sender.write_all(&chunk)?;
            bytes += SEND_BYTES;
        }
        // Closing the socket ends the receiver.
        drop(sender);
        Ok(thread_cpu_nanos().saturating_sub(cpu) as f64 / bytes as f64)
    })
}

fn run_server(listener: &TcpListener, cpus: Cpus) -> io::Result<()> {
    cpus.pin_to_server();
    let (mut stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    let mut message = [0; MESSAGE_BYTES];
    while stream.read_exact(&mut message).is_ok() {
        stream.write_all(&message)?;
    }
    Ok(())
}

fn run_client(mut stream: &TcpStream, window: Duration) -> io::Result<Latency> {
    stream.set_nodelay(true)?;
    let (mut latency, mut message) = (Latency::new(), [0; MESSAGE_BYTES]);
    let started = executor::now();
    let mut last = started;
    while last.since(started) < window {
        stream.write_all(&message)?;
        stream.read_exact(&mut message)?;
        let now = executor::now();
        latency.record(now.since(last), 1);
        last = now;
    }
    Ok(latency)
}
