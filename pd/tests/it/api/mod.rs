//! The APIs of a single PD member, as stores, old and new stock clients, etcd clients and HTTP tools use them.
//! `service` covers each API once. The other modules cover the details on which particular callers depend.

mod affinity_groups;
mod clients;
mod cores;
mod diagnostics;
mod etcd;
mod fields;
mod gc_state;
mod global_config;
mod keyspace_groups;
mod keyspaces;
mod maintenance;
mod many_regions;
mod pd_extensions;
mod placement;
mod placement_rules;
mod range_jobs;
mod recovery;
mod regions;
mod resource_groups;
mod rest;
mod rules;
mod runbooks;
mod safe_points;
mod service;
mod stores;
