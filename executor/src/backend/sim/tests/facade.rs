//! Tests of the crate's public API on simulated nodes.

use super::*;
use crate::io::{AsyncReadExt, AsyncWriteExt};
use crate::net::{TcpListener, TcpStream};
use crate::{AlignedBuf, Class, IoKind, LocalFuture, LogFile, LogSync, MailboxReceiver, MailboxSender, Notify};
use base::CoreId;
use std::cell::RefCell;
use std::mem::DropGuard;

type Request = (Vec<u8>, MailboxSender<Vec<u8>>);

/// A two-core server. Core 0 reads requests and forwards them to core 1, which logs them and replies.
fn server(
    inbox: Rc<RefCell<Option<MailboxReceiver<Request>>>>,
    core_1: MailboxSender<Request>,
) -> impl Fn(CoreId) -> LocalFuture<()> {
    move |core| {
        assert_eq!(crate::io_kind(), IoKind::Sim);
        assert_eq!(crate::resident_bytes(), 0);
        match core {
            CoreId(0) => Box::pin(front(core_1.clone())),
            _ => Box::pin(back(inbox.take().expect("core 1 starts once"))),
        }
    }
}

async fn front(core_1: MailboxSender<Request>) {
    let listener = TcpListener::bind(address("10.0.0.1:1")).await.expect("the port is free");
    let serve = async {
        loop {
            let (stream, _) = listener.accept().await.expect("accept");
            let handoff = stream.into_handoff().expect("detach");
            let mut stream = TcpStream::from_handoff(handoff).expect("attach");
            let core_1 = core_1.clone();
            drop(crate::spawn_local(Class::Foreground, async move {
                let mut buf = [0; 100];
                while let Ok(len @ 1..) = stream.read(&mut buf).await {
                    let (reply, mut replies) = crate::mailbox(1);
                    core_1.send((buf[..len].to_vec(), reply)).await.expect("core 1 is running");
                    let bytes = replies.recv().await.expect("core 1 replies");
                    stream.write_all(&bytes).await.expect("the client waits");
                }
            }));
        }
    };
    let _ = crate::timeout(Duration::from_secs(3600), serve).await;
}

async fn back(mut inbox: MailboxReceiver<Request>) {
    crate::fs::create_dir_all("/data").await.expect("enough space");
    let file = LogFile::create("/data/log", 1 << 20, LogSync::Fdatasync).await.expect("enough space");
    let mut offset = 0;
    while let Some((bytes, reply)) = inbox.recv().await {
        let mut page = AlignedBuf::zeroed(bytes.len());
        page.as_mut_slice()[..bytes.len()].copy_from_slice(&bytes);
        file.write_durable(offset, page).await.expect("written");
        offset += 4096;
        let upper = crate::blocking(Class::Scan, move || bytes.to_ascii_uppercase()).await;
        reply.send(upper).await.unwrap_or_else(|_| unreachable!("core 0 waits"));
    }
}

#[test]
fn a_server_built_on_the_facade_runs_in_the_simulator() {
    let (sim, nodes) = world(1, SimConfig::default(), 2);
    let (core_1, inbox) = crate::mailbox(4);
    sim.start(nodes[0], 2, server(Rc::new(RefCell::new(Some(inbox))), core_1));
    sim.run_for(millis(50));
    let reply = sim.block_on(
        nodes[1],
        async {
            let mut stream = TcpStream::connect(address("10.0.0.1:1")).await.expect("the server listens");
            stream.set_nodelay(true).expect("a no-op");
            stream.write_all(b"hello").await.expect("sent");
            let mut reply = [0; 5];
            stream.read_exact(&mut reply).await.expect("a reply");
            reply
        },
        SECOND,
    );
    assert_eq!(reply.as_ref(), Some(b"HELLO"));
    sim.kill(nodes[0]);
    let log = sim.disk(nodes[0]).bytes("/data/log").expect("created durably");
    assert!(log.starts_with(b"h"), "the acknowledged bytes are durable");
}

#[test]
fn timers_tasks_and_notifications_of_the_facade_work() {
    let (sim, nodes) = world(2, SimConfig::default(), 1);
    let done = sim.block_on(
        nodes[0],
        async {
            let start = crate::now();
            let late = crate::timeout(millis(10), crate::sleep(millis(20))).await;
            assert!(late.is_err());
            let notify = Rc::new(Notify::new());
            let shared = notify.clone();
            let task = crate::spawn_local(Class::Raft, async move {
                shared.notified().await;
                crate::yield_now().await;
                crate::core()
            });
            crate::sleep(millis(1)).await;
            assert!(!task.is_done());
            notify.notify();
            assert_eq!(task.await, CoreId(0));
            assert!(crate::fs::lock_dir("/").await.is_ok());
            assert_eq!(crate::cores(), 1);
            crate::now().since(start)
        },
        SECOND,
    );
    assert!(done.expect("completes in time") >= millis(11));
}

#[test]
fn a_panic_of_a_task_leaves_the_context_clean_and_the_world_droppable() {
    let (sim, nodes) = world(3, SimConfig::default(), 1);
    let (dropped, bumped) = counter();
    sim.spawn_on(nodes[0], async move {
        let _guard = DropGuard::new((), move |()| {
            assert!(crate::now() > Instant(0));
            bump(&bumped);
        });
        crate::yield_now().await;
        panic!("expected panic");
    });
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| sim.run_for(SECOND)));
    assert!(outcome.is_err());
    assert!(!crate::backend::sim::active());
    assert_eq!(dropped.get(), 1, "the task is dropped in its own context");
    drop(sim);
}
