//! Tests against real `basalt` processes, over the wire: nothing in them can reach into a node, and a change of a node
//! does not recompile them. The binary must have been built.
//!
//! [`process`] starts a cluster. The tests: `raw_api` (the third-party crate `tikv-client`), `rpc` and `batch_commands`
//! (a plain HTTP/2 client), `bad_input`, `crash` (SIGKILL under load), `durability` (the kernel's count of syncs),
//! `forbidden_uring`, `tls` (mutual TLS on every port), `three_nodes`, `pd_members` (members of the placement driver are
//! killed, come and go), `operations` (ctl, restarts, joins, wiped and copied folders), `disk_full`, `disk_trouble` (it
//! hangs, or fails, or the whole node stands still), `namespaces` (real links that are cut, and a machine that vanishes).
//! [`cluster`] starts several nodes that come and go one by one, [`members`] those of a placement driver; [`probe`], [`kills`],
//! [`restarts`] and [`trouble`] are what tests share with the measurements in `examples/measure`. [`certificates`] makes certificates, and has
//! suites speak mutual TLS with `BASALT_TLS=1`. With `BASALT_KEEP_LOGS=DIR` the logs of each cluster are copied there when it ends.

pub mod certificates;
pub mod cluster;
pub mod disk_faults;
pub mod http;
pub mod json_shape;
pub mod leader_kills;
pub mod netns;
pub mod pd_cluster;
pub mod probe;
pub mod process;
pub mod rolling_restart;
pub mod small_disk;
pub mod steal_time;
pub mod stock_pd;
