//! The input format of the targets that read files of checksummed blocks.
//!
//! An input is a list of blocks with a separator between them, so that a mutation can insert or remove bytes anywhere.
//! A block is one byte of option flags, followed by the block's contents without padding. Unless a flag says otherwise,
//! the fuzz target recomputes the block's length, its link to the previous block and its checksum, so that mutations
//! reach the code behind those checks.

const SEPARATOR: &[u8; 4] = b"\xf5<>\xf5";
/// Each block takes at least 4 KiB of a file.
const BLOCKS_MAX: usize = 24;

/// The block starts a new file.
pub(crate) const NEW_FILE: u8 = 1;
/// The bytes are only the payload; the target generates the header.
pub(crate) const PAYLOAD_ONLY: u8 = 2;
/// Do not recompute the header's length.
pub(crate) const KEEP_LENGTH: u8 = 4;
/// Do not recompute the header's position and link to the previous block.
pub(crate) const KEEP_LINK: u8 = 8;
/// Do not recompute the header's checksum.
pub(crate) const KEEP_CHECKSUM: u8 = 16;

/// One block of an input.
#[derive(Clone, Copy)]
pub(crate) struct Block<'a> {
    pub(crate) options: u8,
    pub(crate) bytes: &'a [u8],
}

impl Block<'_> {
    pub(crate) fn has(&self, option: u8) -> bool {
        self.options & option != 0
    }
}

pub(crate) fn split(mut input: &[u8]) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    while blocks.len() < BLOCKS_MAX
        && let Some((&options, rest)) = input.split_first()
    {
        let end = memchr::memmem::find(rest, SEPARATOR).unwrap_or(rest.len());
        blocks.push(Block { options, bytes: &rest[..end] });
        input = rest.get(end + SEPARATOR.len()..).unwrap_or_default();
    }
    blocks
}

pub(crate) fn push(input: &mut Vec<u8>, options: u8, bytes: &[u8]) {
    input.push(options);
    input.extend_from_slice(bytes);
    input.extend_from_slice(SEPARATOR);
}

pub(crate) fn get_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

pub(crate) fn get_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

pub(crate) fn set_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

pub(crate) fn set_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

/// Adds one to the 64-bit counter at `at`.
pub(crate) fn increment(bytes: &mut [u8], at: usize) {
    set_u64(bytes, at, get_u64(bytes, at).wrapping_add(1));
}
