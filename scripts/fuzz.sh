#!/usr/bin/env bash
# Runs the fuzz targets under libFuzzer, one after the other, and stops at the first panic, hang or excessive allocation.
#
# Usage: scripts/fuzz.sh MINUTES [TARGET...]    MINUTES for each target; without a TARGET, all of them.
# The corpus, and the input of a failure, are kept in target/fuzz/corpus and target/fuzz/artifacts.
set -euo pipefail
cd "$(dirname "$0")/.."

version=0.13.2

usage() {
  echo "usage: make fuzz [MINUTES=10] [DECODER='${all[*]}']" >&2
  exit 2
}

mapfile -t all < <(basename --suffix=.rs tests/fuzz/libfuzzer/fuzz_targets/*.rs)
[[ ${1:-} =~ ^[1-9][0-9]*$ ]] || usage
seconds=$(($1 * 60))
shift
[ $# -gt 0 ] || set -- "${all[@]}"
for target; do
  [ -f "tests/fuzz/libfuzzer/fuzz_targets/$target.rs" ] || usage
done

. scripts/lib.sh
tool=$BASALT_CACHE/cargo-fuzz-$version
output=$BASALT_TARGET_DIR/fuzz
# Instrumented crates are of no use to other builds.
export CARGO_BUILD_BUILD_DIR=$BASALT_CACHE/fuzz-build

if [ ! -x "$tool/bin/cargo-fuzz" ]; then
  CARGO_PROFILE_RELEASE_OPT_LEVEL=0 cargo install --locked --root "$tool" "cargo-fuzz@$version"
fi

# The targets use the workspace's versions of all dependencies. Sanitizers would need a nightly toolchain.
cp Cargo.lock tests/fuzz/libfuzzer/Cargo.lock
"$tool/bin/cargo-fuzz" build --fuzz-dir tests/fuzz/libfuzzer --sanitizer none --codegen-units 16 --target-dir "$output"
programs=$output/$(rustc --print host-tuple)/release

for target; do
  corpus=$output/corpus/$target
  mkdir -p "$corpus" "$output/artifacts"
  # Single allocations are limited by the targets' allocator: -malloc_limit_mb takes effect only with a sanitizer.
  BASALT_FUZZ_CORPUS=$corpus step "$target" "$programs/$target" "$corpus" -artifact_prefix="$output/artifacts/$target-" \
    -max_total_time="$seconds" -max_len=16384 -timeout=10 -malloc_limit_mb=32 -rss_limit_mb=1024 -print_final_stats=1
done
