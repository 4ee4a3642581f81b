//! External storage through its public interface: directories, mock servers on loopback, and URLs.

mod cloud_kms;
mod clouds;
mod conformance;
mod files;
mod kms;
mod mock;
mod own_process;
mod quirks;
mod s3;
mod urls;

use bytes::Bytes;
use external_storage::{Storage, parse_url};

/// More than one part of an upload.
const LARGE_BYTES: usize = (8 << 20) + 3;

/// Runs `test` on a core.
fn on_core<F: Future<Output = ()> + 'static>(test: impl FnOnce() -> F + Send + 'static) {
    executor::run_one(executor::IoChoice::Auto, test);
}

async fn open(url: &str) -> Storage {
    Storage::open(&parse_url(url).expect("a valid URL")).await.expect("an open storage")
}

fn random_bytes(len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    base::Prng::new(len as u64).fill(&mut bytes);
    bytes.into()
}

/// Returns the sorted names and sizes of all files.
async fn list(storage: &Storage) -> Vec<(String, u64)> {
    let (mut listing, mut files) = (storage.list().await.expect("a listing"), Vec::new());
    while let Some(page) = listing.next().await.expect("a page") {
        files.extend(page.into_iter().map(|entry| (entry.name, entry.size)));
    }
    files.sort();
    files
}

/// Waits for the clean-up after a dropped value, which happens on another thread.
async fn eventually(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..2000 {
        if holds() {
            return;
        }
        executor::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("timed out waiting until {what}");
}

/// Compares random operations on an empty storage with a map.
async fn check_against_model(storage: &Storage) {
    let (mut rng, mut model) = (base::Prng::new(1), std::collections::BTreeMap::<String, Bytes>::new());
    for step in 0..120 {
        let name = ["a", "b.sst", "1/a", "1/2/c"][rng.below(4) as usize];
        let data = random_bytes(rng.below(3) as usize * rng.below(5000) as usize);
        match rng.below(4) {
            0 => {
                storage.put(name, data.clone()).await.expect("a put");
                model.insert(name.into(), data);
            }
            1 => {
                assert_eq!(storage.put_if_absent(name, data.clone()).await, Ok(!model.contains_key(name)), "{step}");
                model.entry(name.into()).or_insert(data);
            }
            2 => {
                storage.delete(name).await.expect("a deletion");
                model.remove(name);
            }
            _ => {
                let files: Vec<_> = model.iter().map(|(name, data)| (name.clone(), data.len() as u64)).collect();
                assert_eq!(list(storage).await, files, "step {step}");
            }
        }
        let expected = model.get(name).cloned().ok_or(external_storage::ErrorKind::NotFound);
        assert_eq!(storage.exists(name).await, Ok(expected.is_ok()), "step {step}");
        assert_eq!(storage.get(name, 10_000).await.map_err(|error| error.kind()), expected, "step {step}");
    }
}
