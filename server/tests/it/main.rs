//! The integration tests of `server`.

mod balance_scripts;
