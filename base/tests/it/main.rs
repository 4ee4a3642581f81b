//! The integration tests of `base`, in one program so that they are linked once.

mod token_bucket;
