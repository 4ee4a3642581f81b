//! ADMIN CHECKSUM, which BR and Lightning also use: the XOR of the CRC-64 of each visible pair.

use std::time::Duration;

use mvcc::txn::Pairs;
use proto::tipb;

use crate::codec::key::KeyBuffer;
use crate::handler::Handler;
use crate::{Error, EvalContext, Result};

pub(crate) struct Checksum {
    /// Keys start with the new prefix, and count as if they started with the old one.
    rule: tipb::ChecksumRewriteRule,
    keys: KeyBuffer,
    sum: mvcc::raw::Checksum,
}

impl Checksum {
    pub(crate) fn new(request: tipb::ChecksumRequest, keyspace_len: usize) -> Result<Checksum> {
        if request.algorithm != tipb::ChecksumAlgorithm::Crc64Xor as i32 {
            return Err(Error::plan(format!("unknown checksum algorithm {}", request.algorithm)));
        }
        // A rule's prefixes include the keyspace.
        let keys = KeyBuffer::new(if request.rule.is_some() { 0 } else { keyspace_len });
        Ok(Checksum { rule: request.rule.unwrap_or_default(), keys, sum: Default::default() })
    }
}

impl Handler for Checksum {
    fn bytes(&self) -> usize {
        0
    }

    fn push(&mut self, _: &mut EvalContext, pairs: &Pairs) -> Result<()> {
        let mut rewritten = self.rule.old_prefix.to_vec();
        for row in 0..pairs.len() {
            let key = self.keys.decode(pairs.key(row))?;
            let Some(suffix) = key.strip_prefix(&self.rule.new_prefix[..]) else {
                return Err(Error::plan(format!("the key {} lacks the rule's new prefix", hex::encode_upper(key))));
            };
            rewritten.truncate(self.rule.old_prefix.len());
            rewritten.extend_from_slice(suffix);
            self.sum.add(&rewritten, pairs.value(row));
        }
        Ok(())
    }

    fn finish(&mut self, _: &mut EvalContext, _: Duration) -> Result<Vec<u8>> {
        let mvcc::raw::Checksum { checksum, pairs, bytes } = self.sum;
        // TiDB takes an empty response for the end of all regions, so the fields are written even if they are zero.
        let mut response = Vec::new();
        for (field, value) in (1..).zip([checksum, pairs, bytes]) {
            prost::encoding::uint64::encode(field, &value, &mut response);
        }
        Ok(response)
    }
}
