#!/usr/bin/env bash
# Runs the steps that the arguments name; `test` and `test-all` name those of these make targets.
# Only a failed build hides later steps.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

# These need only Rust and Python.
test_steps=(build rust doc seeds manual)
test_all_steps=(check go-build tls interop python scripts monitoring tidb simulator timed timed-tls console)
steps=("${test_steps[@]}" "${test_all_steps[@]}")
selected=" $* "
selected=${selected/ test / ${test_steps[*]} }
selected=${selected/ test-all / ${test_all_steps[*]} }
manual_tests=(tests/python/test_manual.py tests/python/test_released_data.py)
logs=$BASALT_TARGET_DIR/test-logs

# Leaves out the tests that concern only data directories and replicas.
over_tls() {
  BASALT_TLS=1 wire_tests raw_api:: txn_api:: pd_members:: three_nodes:: operations:: "$@" -- \
    --skip everything_works --skip wiped --skip stale_copy --skip replaced --skip too_few
}

# The simulator runs on virtual time, so it can use the CPU time that the other tests leave while they wait.
simulate() {
  renice -n 19 -p "$BASHPID" >/dev/null && nextest --package basalt-tests --tests --filterset "$1"
}

perform() {
  # Most tests of basalt-wire wait for their servers.
  local untimed=(--test-threads "$(($(nproc) + 1))" --filterset "not test(timed::)")
  case $1 in
    # Clippy checks the examples, and no test runs them.
    build) cargo build --release --workspace --bins --tests ;;
    go-build) scripts/interop.sh build && scripts/tidb.sh build ;;
    rust) nextest --workspace --exclude basalt-tests --tests "${untimed[@]}" ;;
    tls) over_tls "${untimed[@]}" ;;
    doc) cargo test --release --workspace --doc ;;
    manual) scripts/python.sh "${manual_tests[@]}" ;;
    # The tests of one file share their clusters.
    python) scripts/python.sh --numprocesses 2 --dist loadfile "${manual_tests[@]/#/--ignore=}" ;;
    scripts) scripts/python.sh tests/scripts ;;
    tidb) scripts/tidb.sh test ;;
    seeds) simulate "test(first_seeds_pass)" ;;
    simulator) simulate "not test(first_seeds_pass)" ;;
    timed) nextest --workspace --tests timed:: ;;
    timed-tls) over_tls --filterset "test(timed::)" ;;
    check | interop | monitoring | console) "scripts/$1.sh" ;;
  esac
}

# in_turn STEP...: runs all of these steps that are selected, and fails if one has failed.
in_turn() {
  local name status=0 TIMEFORMAT
  for name; do
    [[ $selected == *" $name "* ]] || continue
    echo "== $name"
    TIMEFORMAT="== $name (CPU: %0U s user, %0S s system): %0R s"
    time (perform "$name") || {
      echo "FAILED step $name; repeat it with: make test STEP=$name"
      status=1
    }
  done
  return "$status"
}

# in_parallel LANE...: runs these lists of steps at once. Each has a log that is named after its first step.
in_parallel() {
  local lane log status=0
  local -A jobs
  for lane; do
    log=$logs/${lane%% *}.log
    echo "the log of $lane is $log"
    (trap - INT; in_turn $lane) </dev/null >"$log" 2>&1 &
    jobs[$log]=$!
  done
  for log in "${!jobs[@]}"; do
    wait "${jobs[$log]}" && continue
    grep -a -B 200 '^FAILED step' "$log"
    status=1
  done
  return "$status"
}

all_steps() {
  local status=0
  in_turn check || status=1
  in_turn build || return
  # Compilers would starve the servers of other tests.
  in_turn go-build || status=1
  in_parallel "rust tls doc interop manual scripts monitoring" "python tidb" "simulator seeds" || status=1
  # These have tight time bounds, so nothing runs beside them.
  in_turn timed timed-tls console || status=1
  return "$status"
}

for name in $selected; do
  [[ " ${steps[*]} " == *" $name "* ]] || { echo "basalt: there is no step $name; use one of: ${steps[*]}" >&2; exit 2; }
done
# Tests must not run an outdated binary.
[ "$*" = check ] || selected+="build "

# Ask for a password, and name what is missing, before the long wait.
[[ $selected != *" check "* ]] || scripts/deps.sh check
[[ $selected != *" console "* || -n ${CHROMIUM:-} ]] || scripts/deps.sh console ||
  echo "basalt: the tests of the console will be skipped" >&2
[[ ! $selected =~ \ (check|go-build|interop|tidb)\  ]] || use_go ||
  echo "basalt: the tests with client-go, the stock PD and TiDB will be skipped" >&2
[[ $selected != *" check "* ]] || require_node || echo "basalt: the lints of JavaScript will be skipped" >&2

rm -rf "$logs"
mkdir -p "$logs"
status=0
export BASALT_SKIPS=$logs/skips.log
all_steps </dev/null 2>&1 | tee "$logs/main.log" || status=1
scripts/test-summary.sh "$logs" || status=1
echo "== total: $SECONDS s, exit status $status"
exit "$status"
