#!/usr/bin/env bash
# test-summary.sh DIRECTORY: prints the step times, the slowest tests, the skips and the failures in the logs of
# `make test`. Under CI=true, fails on a skip that .ci/allowed-skips.txt does not name.
set -eu

matching() {
  cat "$logs"/*.log | grep -aE "$1" | awk '!seen[$0]++'
}

logs=$1
echo "== steps"
matching '^== .*: [0-9]+ s$' | sed -E 's/^== (.*): ([0-9]+) s$/\2\t\1/'
echo "== slowest tests"
matching '^ +PASS \[' | sed -E 's/^[^[]*\[ *([0-9]+)[.0-9]*s\] (\([^)]*\) )?/\1\t/' | sort -rn | head -n 15
echo "== results"
matching '^ +(Summary|FAIL|TIMEOUT|SIG[A-Z]+) \[|^FAILED |^[0-9]+ (passed|failed)' | cut -c1-300 | tail -n 40
# A panic's message is on the line after its place.
cat "$logs"/*.log | grep -a -A1 --no-group-separator 'panicked at' | awk '!seen[$0]++' | cut -c1-600 | head -n 30
echo "== skips"
matching 'SKIPPED'
if [ "${CI:-}" = true ] && matching 'SKIPPED' | grep -qvFf "$(dirname "$0")/../.ci/allowed-skips.txt"; then
  echo "CI must run these, or .ci/allowed-skips.txt must name them" >&2
  exit 1
fi
