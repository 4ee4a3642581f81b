//! The source of keys, key IDs and IVs.

use ring::rand::{SecureRandom as _, SystemRandom};

/// Returns bytes from the operating system. A simulated node uses its seed, so that a run can be replayed.
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    if executor::sim::active() {
        executor::with_rng(|prng| prng.fill(&mut bytes));
    } else {
        SystemRandom::new().fill(&mut bytes).expect("getrandom does not fail on a running system");
    }
    bytes
}
