//! The source of keys, key IDs and IVs.

/// Returns bytes from a generator that the kernel seeds. A simulated node uses its seed, so that a run can be replayed.
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    if executor::sim::active() {
        executor::with_rng(|prng| prng.fill(&mut bytes));
    } else {
        aws_lc_rs::rand::fill(&mut bytes).expect("getrandom does not fail on a running system");
    }
    bytes
}
