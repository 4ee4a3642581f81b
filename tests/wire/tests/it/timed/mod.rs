//! Tests with tight time bounds. `make test` runs every module of this name apart, one test at a time.

mod namespaces;
