#!/usr/bin/env bash
# Runs one crate's tests with the features of `make test`, and builds only what they need.
#
# Usage: scripts/test-one.sh CRATE [all|lib|it] [FILTER...] [OPTION...]    The options are those of nextest.
set -euo pipefail
cd "$(dirname "$0")/.."

usage() {
  echo "usage: make test-one CRATE=name [SUITE=all|lib|it] [FILTER=words]" >&2
  exit 2
}

[ -n "${1:-}" ] || usage
crate=$1
case ${2:-all} in
  all) targets=(--tests) ;;
  lib) targets=(--lib) ;;
  it) targets=(--test it) ;;
  *) usage ;;
esac

. scripts/lib.sh
[ "$crate" != basalt-wire ] || build_basalt
# Only the crate under test is compiled incrementally and with little optimisation, so a small change recompiles in seconds.
quick=()
for setting in incremental=true codegen-units=256 opt-level=1; do
  quick+=(--config "profile.release.package.$crate.$setting")
done
nextest --package "$crate" "${quick[@]}" "${targets[@]}" "${@:3}"
