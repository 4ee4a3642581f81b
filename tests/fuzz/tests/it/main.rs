//! Runs the fuzz targets without a fuzzer, so that they keep working between runs of `make fuzz`.

use base::Prng;
use fuzz_targets::{COPROCESSOR, GRPC, PD_JOURNAL, PROTOBUF, RAFT_LOG, TARGETS, Target};
use std::path::Path;

const MUTATIONS: u64 = 3000;

fn mutate(input: &mut Vec<u8>, prng: &mut Prng) {
    let at = prng.below(input.len() as u64) as usize;
    let end = input.len().min(at + prng.range(1, 12) as usize);
    match prng.below(6) {
        0 => input[at] ^= 1 << prng.below(8),
        1 => input[at] = prng.below(12) as u8,
        2 => input[at..end].fill(0xff),
        3 => input[at..end].fill(0),
        4 => input.insert(at, prng.next_u64() as u8),
        _ => drop(input.drain(at..end)),
    }
}

fn check(target: Target) {
    let seeds = (target.seeds)();
    for (number, seed) in seeds.iter().enumerate() {
        assert!((target.run)(seed), "seed {number} is valid");
    }
    let mut accepted = 0;
    for number in 0..MUTATIONS {
        let prng = &mut Prng::new(number);
        let mut input = prng.pick(&seeds).expect("a target has seeds").clone();
        for _ in 0..prng.range(1, 4) {
            if !input.is_empty() {
                mutate(&mut input, prng);
            }
        }
        let result = std::panic::catch_unwind(|| (target.run)(&input));
        accepted += u64::from(result.unwrap_or_else(|_| panic!("mutation {number} failed: {input:02x?}")));
    }
    let expected = MUTATIONS / 50..MUTATIONS - MUTATIONS / 50;
    assert!(expected.contains(&accepted), "{accepted} accepted: mutations must both pass and fail the checks");
}

#[test]
fn protobuf_survives_mutations() {
    check(PROTOBUF);
}

#[test]
fn grpc_survives_mutations() {
    check(GRPC);
}

#[test]
fn raft_log_survives_mutations() {
    check(RAFT_LOG);
}

#[test]
fn pd_journal_survives_mutations() {
    check(PD_JOURNAL);
}

#[test]
fn coprocessor_survives_mutations() {
    check(COPROCESSOR);
}

/// Only `make fuzz` compiles the entry points, so they must hold nothing but the call of their target.
#[test]
fn each_target_has_its_entry_point() {
    let fuzz = Path::new("libfuzzer");
    let read = |path: &str| std::fs::read_to_string(fuzz.join(path)).expect("the file exists");
    for Target { name, .. } in TARGETS {
        let path = format!("fuzz_targets/{name}.rs");
        assert!(read("Cargo.toml").contains(&format!("[[bin]]\nname = \"{name}\"\npath = \"{path}\"\n")), "{name}");
        let expected = format!(
            "#![no_main]\n\nuse fuzz_targets::{} as TARGET;\n\n\
             libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input| TARGET.fuzz(input));\n",
            name.to_uppercase()
        );
        assert_eq!(read(&path), expected);
    }
    assert_eq!(std::fs::read_dir(fuzz.join("fuzz_targets")).expect("the directory exists").count(), TARGETS.len());
}
