//! Waits for the disk on a core, without a pool thread.

use std::sync::Arc;

use super::blocking::blocking;
use crate::backend::uring;
use crate::runtime::context;
use crate::system::buffered_file::BufferedFile;
use crate::types::{Class, IoKind};

/// A range of a file.
#[derive(Debug)]
pub struct FileRange {
    /// The file.
    pub file: Arc<BufferedFile>,
    /// The position of the first byte.
    pub offset: u64,
    /// The number of bytes.
    pub len: u32,
}

impl FileRange {
    /// Reads the range into the page cache through the core's ring. Returns false if the core has no ring, or the read
    /// fails. The caller then reads in the blocking pool, which also reports the error.
    pub async fn load(self) -> bool {
        let has_ring = context::backend() == IoKind::Uring;
        let is_loaded = has_ring && uring::load_pages(self.file.clone(), self.offset, self.len).await;
        // Closing a file that was deleted meanwhile frees its disk space, which blocks.
        if let Some(file) = Arc::into_inner(self.file) {
            blocking(Class::Background, move || drop(file)).await;
        }
        is_loaded
    }
}
