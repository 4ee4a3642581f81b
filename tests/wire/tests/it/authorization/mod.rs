//! Authorization on real clusters, with one certificate per user.

mod administration;
mod client_go;
mod client_rust;
mod forwarding;
mod locks;
mod lookups;
mod matrix;
mod requests;
mod site;
mod timed;
