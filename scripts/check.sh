#!/usr/bin/env bash
# Formatting, layering, features, lints, licences and documentation; the cheap checks come first.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
scripts/deps.sh check

tested=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
[[ $(rustc --version) == "rustc $tested."* ]] ||
  echo "basalt: the checks are tested with Rust $tested; if new lints fail, set RUSTUP_TOOLCHAIN=$tested" >&2

step "format" cargo fmt --all --check
step "format of the fuzz entry points" rustfmt --edition 2024 --check tests/fuzz/libfuzzer/fuzz_targets/*.rs
step "layering" python3 scripts/layering.py
step "features" scripts/features.sh
step "other languages" scripts/lint.sh
step "cargo deny" scripts/deny.sh
export CARGO_BUILD_WARNINGS=deny
step "clippy" cargo clippy --release --workspace --all-targets --keep-going
step "cargo doc" cargo doc --release --workspace --no-deps
