//! Wire messages and service traits: one module per protobuf package, and the interface between services and
//! transports.
//!
//! - prost generates the messages from `protos/*.proto`. Their names and numbers match TiKV 8.5, and `schema.txt` pins
//!   them. Every bytes field is a [`bytes::Bytes`] that shares the buffer it was decoded from. One small field keeps
//!   the whole message in memory, so copy any field that outlives its request.
//! - Fields that hold `eraftpb` messages are plain bytes, to be decoded with the types of raft-rs.
//! - Each service, such as `pdpb.PD`, has a handler trait ([`pdpb::Pd`]), an adapter ([`pdpb::PdService`]) and a client
//!   stub ([`pdpb::PdClient`]). They build on [`rpc`], are independent of the transport, and are not `Send`.
//! - A request with a field that its message lacks is refused, or counted in [`unknown_fields`].
//! - [`command`] is a common interface for region requests.
//! - [`shallow`] reads routing fields without decoding the whole message.

pub mod command;
mod omitted;
mod release;
mod replica;
pub mod rpc;
mod secrets;
pub mod shallow;
mod watermarks;

pub use omitted::unknown_fields;
pub use release::{ClusterLevels, Level, Release};
pub use watermarks::Watermarks;

/// The `FileDescriptorSet` of all packages, imports included, for tools that compare or print the protocol.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

macro_rules! packages {
    ($($(#[$doc:meta])* $module:ident = $package:literal;)*) => {
        $(
            $(#[$doc])*
            #[allow(missing_docs, clippy::all, reason = "generated; the protocol's own documents explain the fields")]
            pub mod $module {
                include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
            }
        )*
    };
}

packages! {
    /// The backup service, external storage and the metadata of a backup.
    backup = "backup";
    /// The services that only Basalt's nodes have: the comparison of replicas, imports, restores and mirrors.
    basalt = "basalt";
    /// Change data capture.
    cdcpb = "cdcpb";
    /// Coprocessor requests and responses.
    coprocessor = "coprocessor";
    /// The placement of regions on cores. Basalt's own.
    corepb = "corepb";
    /// The deadlock detector's service.
    deadlock = "deadlock";
    /// Log search and machine information.
    diagnosticspb = "diagnosticspb";
    /// Disk usage levels.
    disk_usage = "disk_usage";
    /// TiFlash's disaggregated reads. [`tikvpb`] refers to them, but Basalt does not serve them.
    disaggregated = "disaggregated";
    /// The encryption messages that region metadata, snapshots and log backups refer to.
    encryptionpb = "encryptionpb";
    /// The Raft enum that admin commands refer to. The Raft messages come from raft-rs.
    eraftpb = "eraftpb";
    /// Region errors.
    errorpb = "errorpb";
    /// The subset of etcd's API that stock clients call on PD.
    etcdserverpb = "etcdserverpb";
    /// gRPC's standard health check (`grpc.health.v1`).
    health = "grpc.health.v1";
    /// The SST import service.
    import_sstpb = "import_sstpb";
    /// PD's keyspace service.
    keyspacepb = "keyspacepb";
    /// Requests and responses of the key-value API.
    kvrpcpb = "kvrpcpb";
    /// The checkpoints of a log backup.
    logbackup = "logbackup";
    /// Basalt's protocol between PD members. It is not part of TiKV's protocol.
    memberpb = "memberpb";
    /// PD's metadata key-value service.
    meta_storagepb = "meta_storagepb";
    /// Clusters, stores, regions, peers.
    metapb = "metapb";
    /// TiDB's MPP tasks. [`tikvpb`] refers to them, but Basalt does not serve them.
    mpp = "mpp";
    /// etcd's keys and events.
    mvccpb = "mvccpb";
    /// The PD service.
    pdpb = "pdpb";
    /// Commands in Raft entries.
    raft_cmdpb = "raft_cmdpb";
    /// Messages between stores, and the persistent states of a peer.
    raft_serverpb = "raft_serverpb";
    /// Replication across data centres.
    replication_modepb = "replication_modepb";
    /// Resource groups and their token buckets.
    resource_manager = "resource_manager";
    /// The metering service of Top SQL.
    resource_usage_agent = "resource_usage_agent";
    /// The TiKV service.
    tikvpb = "tikvpb";
    /// The plans and results inside [`coprocessor`] requests and responses.
    tipb = "tipb";
    /// Tracing of requests.
    tracepb = "tracepb";
}
