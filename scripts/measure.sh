#!/usr/bin/env bash
# The benchmarks of `make measure`. Usage: scripts/measure.sh CASE [OPTION...]. The case `help` lists them.
# BASALT_BIN overrides the server binary. `pd-scale` runs none.
set -euo pipefail
cd "$(dirname "$0")/.."

# The name, the command, and what it measures.
cases='
costs          | costs                 | Instructions and other counts per operation, beside BASELINE (the last release, or none). Takes CASES.
metering       | metering              | The instructions that a subscriber of Top SQL adds to a get, and that metering adds to a BASELINE without it
upgrade        | cluster upgrade       | An upgrade from BASELINE=old/basalt under load, the way back, and up again
hotspot        | cluster hotspot       | All load on one small range, with a split.qps-threshold of NUMBER (300)
moves          | cluster moves         | The migration of NUMBER (512) MiB between cores
scale          | cluster scale         | NUMBER (5000) idle regions
pd-regions     | cluster pd-regions    | Three PD members under the heartbeats of NUMBER (1000000) regions
pd-scale       | example pd-core scale | The scheduler with 200 simulated stores and NUMBER (1000000) regions
sites          | cluster sites         | Latency over delayed links. Needs root.
site-loss      | cluster site-loss     | The loss of a distant site. Needs root.
catch-up       | cluster catch-up      | A replica that catches up over a delayed link. Needs root.
ycsb           | scripts/ycsb.sh       | go-ycsb. Takes RECORDS, OPERATIONS and THREADS, or BASELINE and CASES. Needs Go.
pushdown       | scripts/tidb.sh bench | Pushdown against the same TiDB on its built-in store. Needs Go.
sysbench       | sysbench              | sysbench through TiDB, in turn with a BASELINE. Needs Go and sysbench.
cache          | scripts/tidb.sh cache | The memory that returns when SET CONFIG halves the block cache under load. Needs Go and sysbench.
backup         | backup                | Backup and restore of SIZES (0.5,5) GB, against a bare scan and batch puts
core-holds     | module core_holds     | The longest poll of a core under very large requests, over ROUNDS (5)
data           | size data             | A node that loads NUMBER (3) GB, and updates them for MINUTES (0)
versions       | size versions         | Scans of rows with 1 and 100 versions, and overwrites against inserts, in NUMBER (5) rounds
lookups        | size lookups          | A pushed index lookup of 100 rows against its two requests, in NUMBER (5) rounds
bulk-writes    | size bulk-writes      | The latency of gets beside flushes and compactions, in NUMBER (5) rounds
neighbours     | size neighbours       | The p99 of small gets and puts beside each kind of heavy client, over NUMBER (8) seconds
capped         | size capped           | Three nodes under all those clients for NUMBER (10) minutes, in cgroups of 4/3 of their limit. Needs root.
retries        | size retries          | Puts above the capacity that are retried at once, in NUMBER (3) rounds
hot-shard      | size hot-shard        | Reads from one of NUMBER (16) shards, against a sole shard
connections    | size connections      | NUMBER (10000) idle connections
slow-disks     | size disk             | Writes to three disks of NUMBER (50) MB/s for MINUTES (3). Needs root.
changes        | size changes          | The lag and the cost of a feed and of a log backup
idle-feeds     | size idle-feeds       | Their cost on NUMBER (10000) idle regions
feed-catch-up  | size catch-up         | A feed that catches up on NUMBER (1) tables
replay         | size replay           | The restore of a log with NUMBER (600000) keys
old-log        | size old-log          | The S3 requests for a log of NUMBER (30) days
apply          | size apply            | Apply of one part of NUMBER (127) MiB
mirror         | mirror                | The lag, the cost, the switch, the first copy, a backlog and a drop of a mirror. Takes CASES and --help.
encryption     | with_ycsb encryption  | go-ycsb with and without encryption, in NUMBER rounds. Needs Go.
authorization  | with_ycsb authorization | go-ycsb with and without authorization, in NUMBER rounds. Needs Go.
'

choose_binary() {
  [ -n "${BASALT_BIN:-}" ] || build_basalt
  BASALT_BIN=$(realpath --canonicalize-existing "${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}")
  export BASALT_BIN
}

example() {
  cargo build --release --package feature-set --package "$1" --example "$2"
  "$BASALT_TARGET_DIR/release/examples/$2" "${@:3}" ${NUMBER:+"$NUMBER"}
}

cluster() {
  choose_binary
  NUMBER=${NUMBER:-${BASELINE:-}} example basalt-wire measure "$@"
}

sysbench() {
  scripts/tidb.sh sysbench ${BASELINE:+--baseline "$BASELINE"} "$@"
}

backup() {
  choose_binary
  "$BASALT_BIN" perf backup --json "$BASALT_TARGET_DIR/backup-bench.json" ${SIZES:+--sizes "$SIZES"} "$@"
}

module() {
  choose_binary
  PYTHONPATH=tests/python "$(python_environment tests/python/requirements.txt)/bin/python" -B -m "$@"
}

costs() {
  local baseline
  scripts/deps.sh costs
  baseline=${BASELINE:-$(scripts/baseline.sh)}
  [ "$baseline" != none ] || baseline=
  module cost_bench --dumps "$BASALT_TARGET_DIR/costs" ${baseline:+--baseline "$baseline"} ${CASES:+--only "$CASES"} "$@"
}

metering() {
  scripts/deps.sh costs
  module cost_bench.metering --dumps "$BASALT_TARGET_DIR/costs" ${BASELINE:+--baseline "$BASELINE"} "$@"
}

size() {
  [ -z "${MINUTES:-}" ] || : "${NUMBER:?MINUTES needs it}"
  module size_bench "$@" ${NUMBER:+"$NUMBER"} ${MINUTES:+"$MINUTES"}
}

mirror() {
  module size_bench.mirror ${CASES:+--only "$CASES"} "$@"
}

with_ycsb() {
  local directory
  directory=$(scripts/ycsb.sh build)
  BASALT_YCSB=$directory size "$@"
}

if ! read -ra command < <(awk -F ' *[|] ' -v name="${1:-}" 'NF && $1 == name { print $2 }' <<<"$cases"); then
  echo "usage: make measure WHAT=case" >&2
  awk -F '|' '{ print $1 $3 }' <<<"$cases" >&2
  [ "${1:-}" = help ] && exit 0 || exit 2
fi
. scripts/lib.sh
"${command[@]}" "${@:2}"
