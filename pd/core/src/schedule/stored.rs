//! The stored form of range jobs and affinity groups: JSON with a format version.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    record: T,
}

/// Encodes a record.
pub fn encode(record: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&Stored { format: FORMAT, record }).expect("strings, integers and lists always serialize")
}

/// Decodes a record. Returns `None` if it is invalid or has another format.
pub fn decode<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
    let stored: Stored<T> = serde_json::from_slice(json).ok()?;
    (stored.format == FORMAT).then_some(stored.record)
}
