//! The storage of the simulator: files in memory, which all simulated machines share and which survive their crashes.
//!
//! A simulation runs on one thread, so its storage is thread-local. After [`reset`], every storage URL on this thread
//! names a directory in memory, and delays, failures and IVs are a function of the seed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;

use crate::backend::{Backend, Entry, Name, Sink, Source, Span};
use crate::{Error, ErrorKind, IV_BYTES, Result};

/// Simulated files are small, and should still take several reads.
const CHUNK_BYTES: usize = 4 << 10;

/// How the simulated storage misbehaves. The default is an instant and reliable storage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Faults {
    /// Each call takes a random virtual time up to this.
    pub delay_max: Duration,
    /// The probability that an operation fails. Half of the failures come after the operation has taken effect.
    pub error_rate: f64,
}

type Files = BTreeMap<String, Bytes>;

struct State {
    /// The contents by URL.
    files: Files,
    faults: Faults,
    prng: Prng,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

/// Gives this thread an empty simulated storage. Each run must call this before it uses any storage.
pub fn reset(seed: u64, faults: Faults) {
    STATE.set(Some(State { files: Files::new(), faults, prng: Prng::new(seed) }));
}

/// Changes the faults, and keeps the files. Returns the earlier faults.
///
/// # Panics
/// Before [`reset`].
pub fn set_faults(faults: Faults) -> Faults {
    with_state(|state| std::mem::replace(&mut state.faults, faults))
}

/// Gives a test the contents of all files by URL, without delays or failures.
///
/// # Panics
/// Before [`reset`].
pub fn with_files<T>(call: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> T {
    with_state(|state| call(&mut state.files))
}

/// Returns whether the calling task runs in the simulator.
pub(crate) fn is_active() -> bool {
    executor::io_kind() == executor::IoKind::Sim
}

/// Runs a storage call after its delay.
pub(crate) async fn run<T>(call: impl FnOnce() -> T) -> T {
    executor::sleep(with_state(|state| state.faults.delay_max.mul_f64(state.prng.unit()))).await;
    call()
}

/// Returns a seeded IV, if this thread has a simulated storage.
pub(crate) fn iv() -> Option<[u8; IV_BYTES]> {
    let mut iv = [0; IV_BYTES];
    STATE.with_borrow_mut(|state| state.as_mut().map(|state| state.prng.fill(&mut iv)))?;
    Some(iv)
}

fn with_state<T>(call: impl FnOnce(&mut State) -> T) -> T {
    STATE.with_borrow_mut(|state| call(state.as_mut().expect("the run has called external_storage::sim::reset")))
}

/// Runs an operation, unless a failure is drawn for it.
fn operate<T>(operation: impl FnOnce(&mut Files) -> T) -> Result<T> {
    with_state(|state| {
        if state.prng.unit() >= state.faults.error_rate {
            return Ok(operation(&mut state.files));
        }
        base::rare::reached("external storage fails");
        if state.prng.one_in(2) {
            operation(&mut state.files);
        }
        Err(Error::new(ErrorKind::Unavailable, "the simulated storage failed"))
    })
}

/// The simulated directory with this URL.
pub(crate) struct Directory(pub(crate) String);

impl Directory {
    fn url(&self, name: &Name) -> String {
        format!("{}/{}", self.0, name.as_str())
    }

    fn read(&self, name: &Name) -> Result<Bytes> {
        let contents = operate(|files| files.get(&self.url(name)).cloned())?;
        contents.ok_or_else(|| Error::new(ErrorKind::NotFound, "no such file"))
    }
}

impl Backend for Directory {
    fn create(&self, name: &Name) -> Result<Box<dyn Sink>> {
        Ok(Box::new(Unfinished { url: self.url(name), contents: Vec::new() }))
    }

    fn put_if_absent(&self, name: &Name, data: Bytes) -> Result<bool> {
        let url = self.url(name);
        operate(|files| !files.contains_key(&url) && files.insert(url, data).is_none())
    }

    fn open(&self, name: &Name) -> Result<(u64, Source<Bytes>)> {
        let contents = self.read(name)?;
        let chunks: Vec<Bytes> = contents.chunks(CHUNK_BYTES).map(|chunk| contents.slice_ref(chunk)).collect();
        Ok((contents.len() as u64, Box::new(chunks.into_iter().map(|chunk| operate(|_| chunk)))))
    }

    fn read_range(&self, name: &Name, range: Range<u64>) -> Result<Bytes> {
        let contents = self.read(name)?;
        Ok(contents.slice(contents.len().min(range.start as usize)..contents.len().min(range.end as usize)))
    }

    fn size(&self, name: &Name) -> Result<u64> {
        Ok(self.read(name)?.len() as u64)
    }

    fn list(&self, span: &Span) -> Result<Source<Entry>> {
        let entry = |(url, contents): (&String, &Bytes)| {
            Some(Entry { name: url.strip_prefix(&self.0)?.strip_prefix('/')?.into(), size: contents.len() as u64 })
        };
        let first = format!("{}/{}{}", self.0, span.directory, span.after);
        let is_inside = |entry: &Entry| entry.name.starts_with(span.directory);
        let entries: Vec<Entry> =
            operate(|files| files.range(first..).map_while(entry).take_while(is_inside).collect())?;
        Ok(Box::new(entries.into_iter().map(Ok)))
    }

    fn delete(&self, name: &Name) -> Result<()> {
        operate(|files| drop(files.remove(&self.url(name))))
    }
}

struct Unfinished {
    url: String,
    contents: Vec<u8>,
}

impl Sink for Unfinished {
    fn write(&mut self, data: Bytes) -> Result<()> {
        operate(|_| self.contents.extend_from_slice(&data))
    }

    fn finish(&mut self) -> Result<()> {
        operate(|files| drop(files.insert(self.url.clone(), std::mem::take(&mut self.contents).into())))
    }
}
