#!/usr/bin/env bash
# Formatting, layering, features, lints, licences and documentation; the cheap checks come first.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
scripts/deps.sh check

step "format" cargo fmt --all --check
step "format of the fuzz entry points" rustfmt --edition 2024 --check tests/fuzz/libfuzzer/fuzz_targets/*.rs
step "layering" python3 scripts/layering.py
step "features" scripts/features.sh
step "other languages" scripts/lint.sh
step "cargo deny" scripts/deny.sh
step "clippy" cargo clippy --release --workspace --all-targets -- -D warnings
step "cargo doc" env RUSTDOCFLAGS="${RUSTDOCFLAGS:-} -D warnings" cargo doc --release --workspace --no-deps
