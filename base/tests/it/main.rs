//! Integration tests of `base`, in one binary so that they are linked once.

mod token_bucket;
