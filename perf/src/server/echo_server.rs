//! An HTTP/2 echo server in its own process. It measures the cost of `net` without any request handling.

use std::rc::Rc;

use anyhow::Result;
use executor::net::TcpListener;
use executor::{Class, CoresConfig, IoChoice};
use net::{HttpHandler, HttpRequest, HttpResponse, NetMetrics, Router, Server, ServerConfig};
use proto::rpc::LocalFuture;

/// Arguments of `basalt perf echo-server`.
#[derive(clap::Args)]
pub(crate) struct EchoServerArgs {
    /// I/O backend: auto, uring, uring-basic, glommio or epoll.
    #[arg(long, default_value = "auto")]
    io: IoChoice,
}

/// Serves until a shutdown signal arrives or the parent process exits.
pub(crate) fn run(args: &EchoServerArgs) -> Result<()> {
    executor::die_with_parent()?;
    let config = CoresConfig {
        cores: 1,
        io: args.io,
        name: "echo".to_owned(),
        // Match the nodes that `basalt dev` starts.
        idle_spin: std::time::Duration::ZERO,
        ..CoresConfig::default()
    };
    Ok(executor::run_cores(config, |_| Box::pin(serve()))?)
}

async fn serve() {
    let listener = TcpListener::bind(([127, 0, 0, 1], 0).into()).await;
    let listener = listener.expect("failed to bind a loopback port");
    let address = listener.local_addr().expect("a bound listener has an address");
    let server = server();
    let ready = serde_json::json!({ "address": address.to_string(), "pid": std::process::id() });
    println!("{}", serde_json::json!({ "ready": ready }));
    let accept = executor::spawn_local(Class::Foreground, async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let server = server.clone();
                    executor::spawn_local(Class::Foreground, async move { server.serve(stream).await });
                }
                Err(_) => executor::sleep(std::time::Duration::from_millis(50)).await,
            }
        }
    });
    executor::shutdown_signal().await;
    accept.cancel();
}

fn server() -> Server {
    let metrics = Rc::new(NetMetrics::default());
    let router = Rc::new(Router::new().add(Rc::new(net::echo::Echo)));
    let page = Rc::new(MetricsHandler(Rc::clone(&metrics)));
    Server::new(router, Some(page), ServerConfig::default(), metrics)
}

base::metrics! {
    #[allow(unused_variables, reason = "the allocation count is per thread")]
    const METRICS("basalt_", []) = |net: NetMetrics| {
        Counter net_socket_reads_total "Socket reads that returned data." = net.socket_reads_total.get();
        Counter net_socket_writes_total "Writes to sockets." = net.socket_writes_total.get();
        Counter core_allocations_total "Allocations and reallocations by Rust code." = executor::allocations();
    }
}

/// Serves `/metrics` with a subset of a node's counters.
struct MetricsHandler(Rc<NetMetrics>);

impl HttpHandler for MetricsHandler {
    fn handle(&self, _request: HttpRequest) -> LocalFuture<HttpResponse> {
        let text = net::encode_metrics(&METRICS.read(&self.0, &[]));
        Box::pin(std::future::ready(HttpResponse::text(200, text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::http2::Http2;
    use crate::client::tikv::RpcMode;
    use crate::load::Worker as _;
    use crate::server::metrics::Counters;
    use crate::workload::raw::{EchoWorker, spread};

    #[test]
    fn the_generator_client_interoperates_with_the_server() {
        let done = executor::run_one(IoChoice::Epoll, || async {
            let listener = TcpListener::bind(([127, 0, 0, 1], 0).into()).await?;
            let address = listener.local_addr()?;
            executor::spawn_local(Class::Foreground, async move {
                let server = server();
                while let Ok((stream, _)) = listener.accept().await {
                    let server = server.clone();
                    executor::spawn_local(Class::Foreground, async move { server.serve(stream).await });
                }
            });
            let connections = Http2::connect(address, None, net::echo::STREAM, 2).await?;
            let mut operations = Vec::new();
            for mode in [RpcMode::Unary, RpcMode::Batched] {
                for mut worker in EchoWorker::workers(&connections, mode, spread(mode, 64)) {
                    for _ in 0..10 {
                        operations.push(worker.run_once().await?.operations);
                    }
                }
            }
            let counters = Counters::fetch(address, None).await?;
            anyhow::Ok((operations, counters.value("basalt_net_socket_reads_total")))
        });
        let (operations, reads) = done.expect("all echo requests succeed");
        assert_eq!(operations.iter().sum::<u64>(), 10 * (64 + 64));
        assert!(reads >= 1.0);
    }
}
