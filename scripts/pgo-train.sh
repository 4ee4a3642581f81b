#!/usr/bin/env bash
# pgo-train.sh BINARY DIRECTORY: loads clusters of an instrumented binary, which leave their raw profiles in DIRECTORY.
set -euo pipefail
binary=$(realpath "$1") profiles=$(realpath -m "$2")
cd "$(dirname "$0")/.."
. scripts/lib.sh

work=$(mktemp -d "$BASALT_CACHE/pgo-train.XXXXXX")
cluster=
clean_up() {
  local status=$?
  [ -z "$cluster" ] || { kill "$cluster" && wait "$cluster"; } || true
  [ "$status" -eq 0 ] || tail -n 20 "$work"/*.log >&2
  rm -rf "$work"
}
trap clean_up EXIT

# The caller's BASALT_ variables would change the settings, and the clients' profiles are not wanted.
client() {
  timeout 300 env -i LLVM_PROFILE_FILE="$work/client.profraw" "$binary" "$@" >>"$work/client.log" 2>&1
}

# train NODES CORES CACHE_SIZE WORKLOAD...: runs the workloads in turn on a new cluster. They have 7 MB of data or more.
train() {
  local nodes=$1 cores=$2 pd workload
  printf '[storage.block-cache]\ncapacity = "%s"\n' "$3" >"$work/node.toml"
  shift 3
  : >"$work/ready"
  env -i LLVM_PROFILE_FILE="$profiles/%m.profraw" "$binary" dev --nodes "$nodes" --cores "$cores" --pd-port 0 \
    --config "$work/node.toml" --data-dir "$work/data" --allow-buffered --die-with-parent >"$work/ready" 2>"$work/cluster.log" &
  cluster=$!
  pd=$(wait_for_cluster "$cluster" "$work/ready")
  grep -q '"io":"Uring' "$work/ready" || echo "pgo-train: io_uring is unavailable, so its code is not trained" >&2
  for workload in "$@"; do
    client perf run "$workload" --pd "$pd" --keys 50000 --in-flight 64 --seconds 2
  done
  # A process writes its profile when it exits.
  kill "$cluster"
  wait "$cluster"
  cluster=
  rm -rf "$work/data"
}

raw=(get batched-get scan batched-scan put batched-put)
transactional=(snapshot-get snapshot-scan pushdown one-phase two-phase)
train 1 "$(($(nproc) > 1 ? 2 : 1))" 512MiB "${raw[@]}"
train 3 1 16MiB "${raw[@]}"
train 1 "$(($(nproc) > 1 ? 2 : 1))" 512MiB "${transactional[@]}"
train 3 1 16MiB "${transactional[@]}"
