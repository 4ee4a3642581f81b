#!/usr/bin/env bash
# Runs the checks and tests of `make test`, the most likely failures first. Each step prints its duration.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

# Repeat the panics at the end, because some log viewers show only the tail of the output.
if [ "${1:-}" != all ]; then
  log=$BASALT_TARGET_DIR/test.log
  mkdir -p "$BASALT_TARGET_DIR"
  scripts/test.sh all 2>&1 | tee "$log" && exit
  echo "== failed; the last panics were"
  grep -a -A2 "panicked at" "$log" | cut -c1-500 | tail -40
  exit 1
fi

over_tls() {
  BASALT_TLS=1 wire_tests "$@"
}

# The simulator runs on virtual time, so it can use the CPU time that the other tests leave while they wait.
simulator_tests() {
  nice -n 19 cargo test --release --package feature-set --package basalt-tests --tests
}

other_tests() {
  step "tests" cargo test --release --workspace --exclude basalt-tests --tests --no-fail-fast -- --skip timed::
  step "python client" scripts/python.sh
  # Skip the tests that concern only data directories and replicas, so that these two steps take about a minute.
  step "clients over mutual TLS" over_tls raw_api:: txn_api:: pd_members:: --skip everything_works
  step "several nodes over mutual TLS" over_tls three_nodes:: operations:: \
    --skip wiped --skip stale_copy --skip replaced --skip too_few
  step "documentation tests" cargo test --release --workspace --doc
}

step "check" scripts/check.sh
# Clippy has checked the examples, and no test runs them.
step "build" cargo build --release --workspace --bins --tests
# Both run at once. The pipe holds the simulator's output until the other tests end.
step "simulator" simulator_tests 2>&1 | {
  other_tests </dev/null
  cat
}
# Tests in a module named `timed` have tight time bounds, so nothing runs beside them.
step "timed tests" filtered_tests --workspace --tests -- timed:: --test-threads=1
