#!/usr/bin/env bash
# Tests monitoring/ with a real Prometheus (tests/monitoring). Arguments go to pytest, and BASALT_BIN overrides the binary.
#
# Uses the prometheus and promtool on the path. Otherwise it unpacks Debian's into the cache directory, without installing
# the package, which would start a service. Skipped if there are neither those programs nor apt.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

prefix=$BASALT_CACHE/prometheus

has_prometheus() {
  command -v prometheus >/dev/null && command -v promtool >/dev/null
}

unpack_prometheus() (
  exec 9>"$prefix.lock"
  flock 9
  [ ! -d "$prefix" ] || exit 0
  work=$(mktemp -d "$prefix.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  cd "$work"
  apt=(apt-get -qq -o "APT::Sandbox::User=$(id -un)")
  # Debian 13 has promtool in its own package.
  for program in prometheus promtool; do
    [ ! -x "root/usr/bin/$program" ] || continue
    if ! "${apt[@]}" download "$program"; then
      # The system's package lists are missing or outdated. Private ones need no root.
      mkdir -p lists/partial
      apt+=(-o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work")
      "${apt[@]}" update
      "${apt[@]}" download "$program"
    fi
    dpkg -x "$program"_*.deb root
  done
  mv root/usr/bin "$prefix"
)

export PATH=$PATH:$prefix
if ! has_prometheus; then
  if ! command -v apt-get >/dev/null; then
    echo "SKIPPED: monitoring, since prometheus and promtool are not installed"
    exit 0
  fi
  step "unpack Debian's Prometheus" unpack_prometheus
fi

PYTHONPATH=tests/python exec scripts/python.sh tests/monitoring "$@"
