//! What the program's roles share, and `ctl`. The roles themselves are modules of the binary: a node and a placement driver take
//! minutes to compile, and the unit tests here do without them.

pub mod cli;
pub mod config;
pub mod ctl;
pub mod engine;
pub mod security;
