#!/usr/bin/env bash
# Everything that CI checks but interop, in the order of what fails first. Each step says how long it took.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

# A test's panic stands far above the end of the output, which is all that some readers get, so it is repeated.
if [ "${1:-}" != all ]; then
  log=$BASALT_TARGET_DIR/test.log
  mkdir -p "$BASALT_TARGET_DIR"
  scripts/test.sh all 2>&1 | tee "$log" && exit
  echo "== failed; the last panics were"
  grep -a -A2 "panicked at" "$log" | cut -c1-500 | tail -40
  exit 1
fi

check_wire() {
  # The reference stands beside the repository where the project is developed; elsewhere proto's own test holds the facts.
  if [ -f ../shared/wire/check.py ]; then
    python3 -c 'import google.protobuf' 2>/dev/null || pip install -q protobuf
    "$BASALT_TARGET_DIR/release/examples/descriptor" >"$BASALT_TARGET_DIR/ours.desc"
    local report
    report=$(python3 ../shared/wire/check.py "$BASALT_TARGET_DIR/ours.desc") && return
    # The reference predates TiKV 8.5.6. Exactly the fields added there may be absent from it.
    diff <(sed 's/^[0-9]* compared, //' <<<"$report") scripts/wire-fields-since-8.5.6.txt
  fi
}

over_tls() {
  BASALT_TLS=1 wire_tests "$@"
}

step "check" scripts/check.sh
step "build" cargo build --release --workspace --bins --examples --tests
step "wire facts" check_wire
# Tests in a module named `timed` have tight time bounds, so nothing runs beside them.
step "tests" cargo test --release --workspace --no-fail-fast -- --skip timed::
step "timed tests" filtered_tests --workspace --tests -- timed:: --test-threads=1
step "python client" scripts/python.sh
# Tests that concern only directories and replicas are left out, so that these two take about a minute.
step "clients over mutual TLS" over_tls raw_api:: txn_api:: pd_members:: --skip everything_works
step "several nodes over mutual TLS" over_tls three_nodes:: operations:: \
  --skip wiped --skip stale_copy --skip replaced --skip too_few
