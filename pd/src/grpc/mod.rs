//! The leader's gRPC services: functions over the [`LeaderState`] that decode, check and respond.
//!
//! A response must come from committed state, under the lease. `LeaderState::read` and `write` ensure that for the
//! durable state. A handler that responds from memory checks the lease when it reads that, and a stream for each
//! message.

mod clock;
mod cores;
mod disconnected_peers;
mod etcd;
mod etcd_lease;
mod etcd_txn;
mod gc_state;
mod global_config;
mod heartbeat;
mod keyspace;
mod meta_storage;
mod pd;
mod pd_gc;
mod pd_operators;
mod pd_queries;
mod pd_recover;
mod pd_regions;
mod pd_scans;
mod pd_service;
mod pd_stores;
mod pd_timestamps;
mod resource_manager;
mod safe_point_checks;
mod watch;

pub(crate) use etcd_txn::key_value as etcd_key_value;
pub(crate) use meta_storage::key_value as meta_key_value;

use crate::leader::LeaderState;
use proto::corepb::{CORE_SCHEDULER_METHODS, CORE_SCHEDULER_NAME, CoreSchedulerService};
use proto::etcdserverpb::{KvService, LeaseService};
use proto::keyspacepb::KeyspaceService;
use proto::meta_storagepb::MetaStorageService;
use proto::resource_manager::{RESOURCE_MANAGER_METHODS, RESOURCE_MANAGER_NAME, ResourceManagerService};
use proto::rpc::{Service, Shape};
use proto::{corepb, etcdserverpb, keyspacepb, meta_storagepb, pdpb};
use std::rc::Rc;

/// Creates the leader's services.
pub(crate) fn services(leader_state: &Rc<LeaderState>) -> Vec<Rc<dyn Service>> {
    let etcd = Rc::new(etcd::EtcdHandler(Rc::clone(leader_state)));
    vec![
        Rc::new(pd_service::LeaderPdService::new(Rc::clone(leader_state))),
        Rc::new(ResourceManagerService::new(Rc::new(resource_manager::ResourceManagerHandler(Rc::clone(
            leader_state,
        ))))),
        Rc::new(KeyspaceService::new(Rc::new(keyspace::KeyspaceHandler(Rc::clone(leader_state))))),
        Rc::new(MetaStorageService::new(Rc::new(meta_storage::MetaStorageHandler(Rc::clone(leader_state))))),
        Rc::new(CoreSchedulerService::new(Rc::new(cores::CoreHandler(Rc::clone(leader_state))))),
        Rc::new(corepb::ClockService::new(Rc::new(clock::ClockHandler(Rc::clone(leader_state))))),
        Rc::new(KvService::new(Rc::clone(&etcd))),
        Rc::new(LeaseService::new(etcd)),
    ]
}

/// The names and methods of the services that the dispatcher accepts on every member. etcd's `Cluster` and
/// `Maintenance` are not listed, because each member serves them directly.
pub(crate) const SERVICES: &[(&str, &[(&str, Shape)])] = &[
    (pdpb::PD_NAME, pdpb::PD_METHODS),
    (RESOURCE_MANAGER_NAME, RESOURCE_MANAGER_METHODS),
    (keyspacepb::KEYSPACE_NAME, keyspacepb::KEYSPACE_METHODS),
    (meta_storagepb::META_STORAGE_NAME, meta_storagepb::META_STORAGE_METHODS),
    (CORE_SCHEDULER_NAME, CORE_SCHEDULER_METHODS),
    (corepb::CLOCK_NAME, corepb::CLOCK_METHODS),
    (etcdserverpb::KV_NAME, etcdserverpb::KV_METHODS),
    (etcdserverpb::LEASE_NAME, etcdserverpb::LEASE_METHODS),
    (etcdserverpb::WATCH_NAME, etcdserverpb::WATCH_METHODS),
];
