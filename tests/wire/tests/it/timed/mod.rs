//! Tests with tight time bounds. `make test` runs all modules with this name separately, one test at a time.

mod namespaces;
