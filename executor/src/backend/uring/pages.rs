//! Reads that bring a range of a file into the page cache. Any number of them run at once.

use std::cell::Cell;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;

use io_uring::opcode;
use io_uring::types::Fd;

use super::ring::{Completion, Handler, Ring};
use crate::sync::oneshot::{OneshotSender, oneshot};
use crate::system::buffered_file::BufferedFile;

struct Read {
    _file: Arc<BufferedFile>,
    /// The destination of the read. Its contents are not used.
    _buffer: Vec<u8>,
    len: u32,
    done: Cell<Option<OneshotSender<bool>>>,
}

/// Reads the range, and returns whether all of it was read.
pub(crate) async fn load_pages(file: Arc<BufferedFile>, offset: u64, len: u32) -> bool {
    let ring = Ring::current();
    if ring.is_closing() {
        return false;
    }
    let mut buffer = Vec::with_capacity(len as usize);
    let entry = opcode::Read::new(Fd(file.as_raw_fd()), buffer.as_mut_ptr(), len).offset(offset).build();
    let (done, result) = oneshot();
    let read = Rc::new(Read { _file: file, _buffer: buffer, len, done: Cell::new(Some(done)) });
    // SAFETY: `read` owns the file and the buffer, whose heap memory has not moved, and never touches either.
    unsafe { ring.start(read, 0, entry) };
    drop(ring);
    result.await
}

impl Handler for Read {
    fn complete(self: Rc<Self>, _ring: &Ring, completion: Completion) {
        if let Some(done) = self.done.take() {
            done.send(completion.count().is_ok_and(|count| count == self.len as usize));
        }
    }
}
