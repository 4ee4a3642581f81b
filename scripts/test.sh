#!/usr/bin/env bash
# Runs the checks and tests of `make test`, the most likely failures first. Each step prints its duration.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

logs=$BASALT_TARGET_DIR/test-logs

if [ "${1:-}" != all ]; then
  rm -rf "$logs"
  mkdir -p "$logs"
  status=0
  BASALT_SKIPS=$logs/skips.log scripts/test.sh all 2>&1 | tee "$logs/main.log" || status=1
  scripts/test-summary.sh "$logs" || status=1
  echo "== total: $SECONDS s, exit status $status"
  exit "$status"
fi

# Leaves out the tests that concern only data directories and replicas.
over_tls() {
  BASALT_TLS=1 wire_tests raw_api:: txn_api:: pd_members:: three_nodes:: operations:: "$@" -- \
    --skip everything_works --skip wiped --skip stale_copy --skip replaced --skip too_few
}

# The simulator runs on virtual time, so it can use the CPU time that the other tests leave while they wait.
simulator_tests() {
  renice -n 19 -p "$BASHPID" >/dev/null
  step "simulator" nextest --package basalt-tests --tests
}

rust_tests() {
  # Most tests of basalt-wire wait for their servers.
  local others=(--test-threads "$(($(nproc) + 1))" --filterset "not test(timed::)")
  step "tests" nextest --workspace --exclude basalt-tests --tests "${others[@]}"
  step "tests over mutual TLS" over_tls "${others[@]}"
  step "documentation tests" cargo test --release --workspace --doc
  step "client-go and the stock PD" scripts/interop.sh
}

python_tests() {
  step "python client" scripts/python.sh
  step "build scripts" scripts/python.sh tests/scripts
  step "monitoring" scripts/monitoring.sh
  step "TiDB" scripts/tidb.sh test
}

# in_parallel FUNCTION...: runs the functions at once, each with its own log.
in_parallel() {
  local name status=0
  local -A jobs
  for name in "$@"; do
    echo "running $name; see $logs/$name.log"
    (trap - INT; "$name") </dev/null >"$logs/$name.log" 2>&1 &
    jobs[$name]=$!
  done
  for name in "$@"; do
    wait "${jobs[$name]}" && continue
    echo "$name failed:"
    tail -n 200 "$logs/$name.log"
    status=1
  done
  return "$status"
}

step "check" scripts/check.sh
# Clippy has checked the examples, and no test runs them.
step "build" cargo build --release --workspace --bins --tests
# Compilers would starve the servers of other tests.
step "build for client-go" scripts/interop.sh build
step "build for TiDB" scripts/tidb.sh build
step "parallel tests" in_parallel rust_tests python_tests simulator_tests
# These have tight time bounds, so nothing runs beside them.
step "timed tests" nextest --workspace --tests timed::
step "timed tests over mutual TLS" over_tls --filterset "test(timed::)"
step "console" scripts/console.sh
