#!/usr/bin/env bash
# go-ycsb loads and runs workload A, raw and transactional, each on a new cluster of three nodes.
# Any failed operation fails the run, except a write conflict between transactions.
#
# With BASELINE, another server binary, it compares the two builds in workloads C, A and E instead. CASES then
# selects among the go-ycsb cases of `basalt perf headline`, and arguments go to that command.
#
# `scripts/ycsb.sh build` only builds go-ycsb and go-ycsb-tls, and prints their directory.
#
# RECORDS, OPERATIONS and THREADS size the run. BASALT_BIN overrides the server binary.
# BASALT_YCSB names a directory that has the program `go-ycsb` and its `workloads`; by default they are built into the cache.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

version=v1.0.3
sum=h1:WP3/GwQWGBA148h+5s1ZpyF+pjqLTJY3SIIz8RkkbpQ=
ycsb=${BASALT_YCSB:-$BASALT_CACHE/go-ycsb-$version}
records=${RECORDS:-10000}
operations=${OPERATIONS:-20000}
threads=${THREADS:-16}
# The time limit of one load or run, in seconds.
limit=600

fail() {
  echo "ycsb: $1" >&2
  tail -n 20 "$work"/*.log >&2
  exit 1
}

build_ycsb() {
  CGO_ENABLED=0 nice go build -p 2 -buildvcs=false -ldflags "-s -w" -o go-ycsb ./cmd/go-ycsb
  # go-ycsb has no TLS settings. Its transactional client follows client-go's global ones, which this variant sets.
  cat >cmd/go-ycsb/tls.go <<'GO'
package main

import (
	"os"

	"github.com/tikv/client-go/v2/config"
)

func init() {
	dir := os.Getenv("YCSB_CERTS")
	config.UpdateGlobal(func(c *config.Config) {
		c.Security = config.NewSecurity(dir+"/ca.pem", dir+"/ycsb.pem", dir+"/ycsb-key.pem", nil)
	})
}
GO
  CGO_ENABLED=0 nice go build -p 2 -buildvcs=false -ldflags "-s -w" -o go-ycsb-tls ./cmd/go-ycsb
  mkdir -p "$ycsb"
  cp -r workloads "$ycsb/"
  mv go-ycsb-tls go-ycsb "$ycsb/"
}

# Starts a cluster on free loopback ports, and sets `pd` to its address.
start_cluster() {
  : >"$work/ready"
  "$binary" dev --nodes 3 --cores 1 --pd-port 0 --data-dir "$work/data" --allow-buffered --die-with-parent \
    >"$work/ready" 2>"$work/cluster.log" &
  cluster=$!
  pd=$(wait_for_cluster "$cluster" "$work/ready") || fail "the cluster did not start"
}

stop_processes() {
  local pid
  for pid in $client $cluster; do
    kill "$pid" 2>/dev/null || true
    wait "$pid" || true
  done
  client='' cluster=''
}

# phase raw|txn load|run COUNT: go-ycsb exits with 0 whatever fails, so its report must account for all COUNT operations.
phase() {
  local kind=$1 verb=$2 expected=$3 log=$work/ycsb.log setting settings=() succeeded conflicts=0
  # By default go-ycsb hides errors, and serves pprof on all interfaces.
  for setting in "tikv.pd=$pd" "tikv.type=$kind" tikv.conncount=2 "recordcount=$records" "operationcount=$operations" \
    "threadcount=$threads" silence=false debug.pprof=127.0.0.1:0; do
    settings+=(-p "$setting")
  done
  timeout --kill-after 15 "$limit" "$ycsb/go-ycsb" "$verb" tikv -P "$ycsb/workloads/workloada" --interval 9999 \
    "${settings[@]}" >"$log" 2>&1 &
  client=$!
  wait "$client" || fail "$kind $verb: go-ycsb failed or took more than $limit s"
  client=

  grep -aE '^[A-Z_]+ +- ' "$log" || true
  succeeded=$(sed -n 's/^TOTAL .* Count: \([0-9]*\),.*/\1/p' "$log" | tail -n 1)
  if [ "$kind $verb" = "txn run" ]; then
    conflicts=$(grep -aciE '^operation err: .*write ?conflict' "$log" || true)
  fi
  if [ $((${succeeded:-0} + conflicts)) -ne "$expected" ]; then
    grep -a -m 10 '^operation err: ' "$log" | cut -c1-300 >&2 || true
    fail "$kind $verb: ${succeeded:-0} of $expected operations succeeded, and $conflicts met a write conflict"
  fi
  echo "ycsb: $kind $verb: $succeeded operations succeeded, $conflicts write conflicts"
}

if [ ! -x "$ycsb/go-ycsb" ] || [[ ${1:-} == build && ! -x $ycsb/go-ycsb-tls ]]; then
  use_go
  step "build go-ycsb $version" with_go_module "github.com/pingcap/go-ycsb@$version" "$sum" build_ycsb >&2
fi
if [ "${1:-}" = build ]; then
  echo "$ycsb"
  exit
fi
[ -n "${BASALT_BIN:-}" ] || build_basalt
binary=${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}

if [ -n "${BASELINE:-}" ]; then
  exec "$binary" perf headline --baseline "$BASELINE" --go-ycsb "$ycsb" --only "${CASES:-ycsb-cached,ycsb-uncached,ycsb-txn}" "$@"
fi

client='' cluster=''
work=$(mktemp -d -t basalt-ycsb.XXXXXX)
trap 'stop_processes; rm -rf "$work"' EXIT

# Raw and transactional keys must not share a cluster.
for kind in raw txn; do
  start_cluster
  step "$kind load" phase "$kind" load "$records"
  step "$kind run" phase "$kind" run "$operations"
  stop_processes
  rm -rf "$work/data"
done
