//! The results of a transactional scan, and their sampling.

use crate::encoded_pairs::Mark;
use crate::txn::span::Sink;
use crate::txn::{TxnError, key};
use crate::{EncodedPairs, ReadError};

/// The pairs so far.
#[derive(Clone, Debug)]
pub(super) struct Results {
    pub(super) pairs: EncodedPairs,
    sample_step: usize,
    /// The number of keys with a value, including those that sampling has left out.
    found: usize,
    /// The size of those keys and values.
    found_bytes: usize,
    /// A buffer for decoding keys.
    key: Vec<u8>,
}

/// The results before a pass that may have to be undone.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint {
    pairs: Mark,
    found: usize,
}

impl Results {
    pub(super) fn new(limit: usize, sample_step: usize) -> Results {
        Results { pairs: EncodedPairs::new(limit), sample_step, found: 0, found_bytes: 0, key: Vec::new() }
    }

    /// Adds the pair that reports a locked key.
    pub(super) fn push_locked(&mut self, error: TxnError) {
        self.pairs.push_error(error.key_error());
    }

    pub(super) fn is_full(&self) -> bool {
        self.pairs.remaining() == 0
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint { pairs: self.pairs.mark(), found: self.found }
    }

    pub(super) fn restore(&mut self, checkpoint: Checkpoint) {
        self.pairs.truncate(checkpoint.pairs);
        self.found = checkpoint.found;
    }
}

impl Sink for Results {
    #[inline]
    fn push(&mut self, encoded: &[u8], value: &[u8]) -> Result<(), ReadError> {
        if self.sample_step <= 1 || self.found.is_multiple_of(self.sample_step) {
            key::decode_into(encoded, &mut self.key)?;
            self.pairs.push(&self.key, value);
        }
        self.found += 1;
        self.found_bytes += encoded.len() + value.len();
        Ok(())
    }

    #[inline]
    fn len(&self) -> usize {
        self.pairs.len()
    }

    #[inline]
    fn bytes(&self) -> usize {
        self.found_bytes
    }
}
