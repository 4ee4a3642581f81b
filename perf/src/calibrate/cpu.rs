//! CPU microbenchmarks: system call, memory copy, CRC-32C and protobuf.

use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use proto::kvrpcpb::{RawGetRequest, RawGetResponse, RawPutRequest, RawPutResponse};
use proto::rpc;

use crate::client::tikv::RegionRequest;
use crate::workload::data::{KEY_BYTES, VALUE_BYTES};
use crate::workload::raw::typical_context;

/// Returns the mean seconds per call of `work` over `window`. Reads the clock only once every `round` calls.
fn seconds_each(window: Duration, round: u32, mut work: impl FnMut()) -> f64 {
    let started = executor::now();
    let mut calls = 0u64;
    loop {
        (0..round).for_each(|_| work());
        calls += u64::from(round);
        let spent = executor::now().since(started);
        if spent >= window {
            return spent.as_secs_f64() / calls as f64;
        }
    }
}

pub(super) fn syscall(window: Duration) -> f64 {
    let call = || {
        // SAFETY: `getppid` takes no arguments and cannot fail.
        black_box(unsafe { libc::syscall(libc::SYS_getppid) });
    };
    seconds_each(window, 1000, call) * 1e9
}

/// Copies `bytes` bytes repeatedly and returns bytes per second.
pub(super) fn copy(bytes: usize, window: Duration) -> f64 {
    let (source, mut target) = (vec![1u8; bytes], vec![0u8; bytes]);
    let round = ((1 << 20) / bytes).max(1) as u32;
    let each = seconds_each(window, round, || {
        black_box(&mut target).copy_from_slice(black_box(&source));
    });
    bytes as f64 / each
}

pub(super) fn crc(window: Duration) -> f64 {
    const BLOCK: usize = 16 << 10;
    let block = vec![7u8; BLOCK];
    let each = seconds_each(window, 100, || {
        black_box(crc32c::crc32c(black_box(&block)));
    });
    BLOCK as f64 / each
}

pub(super) fn protobuf_get(window: Duration) -> f64 {
    let (context, key) = (Some(typical_context()), Bytes::from_static(&[1; KEY_BYTES]));
    let value = Bytes::from_static(&[2; VALUE_BYTES]);
    let response = || RawGetResponse { value: value.clone(), ..Default::default() };
    protobuf(window, &RawGetRequest { context, key, ..Default::default() }, response)
}

pub(super) fn protobuf_put(window: Duration) -> f64 {
    let (context, key) = (Some(typical_context()), Bytes::from_static(&[1; KEY_BYTES]));
    let value = Bytes::from_static(&[2; VALUE_BYTES]);
    protobuf(window, &RawPutRequest { context, key, value, ..Default::default() }, RawPutResponse::default)
}

/// Returns the nanoseconds to decode `request` and encode a response.
fn protobuf<R: RegionRequest + Default>(window: Duration, request: &R, response: impl Fn() -> R::Response) -> f64 {
    let request = rpc::encode(request);
    let each = seconds_each(window, 1000, || {
        let _ = black_box(rpc::decode::<R>(black_box(&request).clone()));
        black_box(rpc::encode(&response()));
    });
    each * 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_is_counted() {
        let mut calls = 0u32;
        let each = seconds_each(Duration::from_millis(5), 10, || {
            calls += 1;
            let started = executor::now();
            while executor::now().since(started) < Duration::from_micros(100) {}
        });
        assert!(calls >= 10 && calls.is_multiple_of(10));
        assert!(each >= 100e-6, "{each}");
    }
}
