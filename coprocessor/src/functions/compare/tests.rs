//! Tests of comparisons and IN.
