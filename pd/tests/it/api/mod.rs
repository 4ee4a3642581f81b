//! What is called on the port of a placement driver that is alone: by stores and stock clients of every age, by etcd's
//! clients, and by tools over HTTP. `service` goes through all of it once; the others go point by point: who asks, and
//! what they depend on. One program, since each would compile the member anew.

mod clients;
mod etcd;
mod gc_state;
mod global_config;
mod pd_extensions;
mod placement;
mod regions;
mod rest;
mod safe_points;
mod service;
mod stores;
