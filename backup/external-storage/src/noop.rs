//! The storage that discards all files, for measuring backups.

use std::ops::Range;

use bytes::Bytes;

use crate::backend::{Backend, Entry, Name, Sink, Source, Span};
use crate::{Error, ErrorKind, Result};

pub(crate) struct Noop;

fn not_found() -> Error {
    Error::new(ErrorKind::NotFound, "noop storage keeps no files")
}

impl Backend for Noop {
    fn create(&self, _: &Name) -> Result<Box<dyn Sink>> {
        Ok(Box::new(Noop))
    }

    fn put_if_absent(&self, _: &Name, _: Bytes) -> Result<bool> {
        Ok(true)
    }

    fn open(&self, _: &Name) -> Result<(u64, Source<Bytes>)> {
        Err(not_found())
    }

    fn read_range(&self, _: &Name, _: Range<u64>) -> Result<Bytes> {
        Err(not_found())
    }

    fn size(&self, _: &Name) -> Result<u64> {
        Err(not_found())
    }

    fn list(&self, _: &Span) -> Result<Source<Entry>> {
        Ok(Box::new(std::iter::empty()))
    }

    fn delete(&self, _: &Name) -> Result<()> {
        Ok(())
    }
}

impl Sink for Noop {
    fn write(&mut self, _: Bytes) -> Result<()> {
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}
