//! Microbenchmarks of the executor: `cargo run --release -p executor --example costs`.
//!
//! Each line is the mean of many rounds, on io_uring and epoll, with two cores that are pinned if there are two CPUs.

use std::sync::Mutex;
use std::time::Duration;

use executor::io::{AsyncReadExt, AsyncWriteExt};
use executor::net::{TcpListener, TcpStream};
use executor::{
    AlignedBuf, Class, CoresConfig, IoChoice, LogFile, LogSync, MailboxReceiver, MailboxSender, blocking, mailbox, now,
    run_cores, spawn_local, yield_now,
};

const ROUNDS: u64 = 20_000;

/// One core's mailbox ends: a sender to each core, and the core's own receiver.
type Ends = (Vec<MailboxSender<u64>>, Option<MailboxReceiver<u64>>);

fn main() {
    for (io, spin) in [(IoChoice::Uring, 0), (IoChoice::Uring, 20), (IoChoice::Epoll, 0)] {
        let (to_first, at_first) = mailbox::<u64>(1024);
        let (to_second, at_second) = mailbox::<u64>(1024);
        let senders = vec![to_first, to_second];
        let ends: Vec<Mutex<Ends>> =
            [at_first, at_second].map(|end| Mutex::new((senders.clone(), Some(end)))).into_iter().collect();
        drop(senders);
        let config = CoresConfig { cores: 2, io, idle_spin: Duration::from_micros(spin), ..CoresConfig::default() };
        let started = run_cores(config, move |core| {
            let (senders, receiver) = {
                let mut ends = ends[usize::from(core.0)].lock().expect("no panic");
                (std::mem::take(&mut ends.0), ends.1.take().expect("once"))
            };
            Box::pin(async move {
                if core.0 == 0 {
                    println!("{} idle_spin={spin}us", executor::io_kind());
                    single_core().await;
                    run_sender(&senders, receiver).await;
                } else {
                    run_receiver(&senders, receiver).await;
                }
            })
        });
        if let Err(error) = started {
            println!("{io}: {error}");
        }
    }
}

fn report(name: &str, start: base::Instant, rounds: u64) {
    println!("  {name:<44}{:>10} ns", now().since(start).as_nanos() as u64 / rounds);
}

async fn single_core() {
    let start = now();
    for _ in 0..ROUNDS {
        spawn_local(Class::Foreground, async {}).await;
    }
    report("spawn a task and await it", start, ROUNDS);

    let task = spawn_local(Class::Foreground, async {
        for _ in 0..10 * ROUNDS {
            yield_now().await;
        }
    });
    let start = now();
    task.await;
    report("yield", start, 10 * ROUNDS);

    let (sender, mut receiver) = mailbox(1024);
    let start = now();
    for _ in 0..ROUNDS {
        for number in 0..100u64 {
            let _ = sender.try_send(number);
        }
        while receiver.try_recv().is_some() {}
    }
    report("mailbox: send and receive on one core", start, 100 * ROUNDS);

    let start = now();
    for _ in 0..ROUNDS / 4 {
        blocking(Class::Foreground, || ()).await;
    }
    report("blocking: empty job, round trip", start, ROUNDS / 4);

    let listener = TcpListener::bind(([127, 0, 0, 1], 0).into()).await.expect("bind");
    let address = listener.local_addr().expect("address");
    let echo = spawn_local(Class::Foreground, async move {
        let (mut stream, _) = listener.accept().await.expect("accept");
        let mut bytes = [0; 64];
        while stream.read_exact(&mut bytes).await.is_ok() {
            stream.write_all(&bytes).await.expect("write");
        }
    });
    let mut stream = TcpStream::connect(address).await.expect("connect");
    stream.set_nodelay(true).expect("nodelay");
    let mut bytes = [0; 64];
    let start = now();
    for _ in 0..ROUNDS {
        stream.write_all(&bytes).await.expect("write");
        stream.read_exact(&mut bytes).await.expect("read");
    }
    report("TCP: 64-byte round trip on one core", start, ROUNDS);
    drop(stream);
    echo.await;

    let path = std::env::current_dir().expect("current directory").join(format!("costs-{}.log", std::process::id()));
    for sync in [LogSync::Fdatasync, LogSync::Dsync] {
        let file = LogFile::create(&path, 16 << 20, sync).await.expect("create");
        let mut bytes = AlignedBuf::zeroed(4096);
        let start = now();
        for round in 0..500 {
            bytes = file.write_durable(round * 4096, bytes).await.expect("write");
        }
        report(&format!("log: 4 KiB, durable, {sync:?}"), start, 500);
        executor::fs::remove_file(&path).await.expect("remove");
    }
}

/// Measures round trips to the other core, then one-way throughput.
async fn run_sender(senders: &[MailboxSender<u64>], mut receiver: MailboxReceiver<u64>) {
    let start = now();
    for number in 0..ROUNDS {
        senders[1].send(number).await.expect("open");
        receiver.recv().await;
    }
    report("mailbox: round trip to a sleeping core", start, ROUNDS);
    let start = now();
    for number in 0..50 * ROUNDS {
        senders[1].send(number).await.expect("open");
    }
    receiver.recv().await;
    report("mailbox: one-way stream to another core", start, 50 * ROUNDS);
}

async fn run_receiver(senders: &[MailboxSender<u64>], mut receiver: MailboxReceiver<u64>) {
    for _ in 0..ROUNDS {
        let number = receiver.recv().await.expect("open");
        senders[0].send(number).await.expect("open");
    }
    let mut left = 50 * ROUNDS;
    let mut batch = Vec::new();
    while left > 0 {
        left -= receiver.recv_many(&mut batch, 256).await as u64;
        batch.clear();
    }
    senders[0].send(0).await.expect("open");
}
