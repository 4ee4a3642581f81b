#!/usr/bin/env bash
# Runs stock TiDB on Basalt: `scripts/tidb.sh COMMAND [OPTION...]`. `COMMAND --help` lists the options. Needs Go.
#
#   build         only builds TiDB
#   start         a cluster with TiDB, until Ctrl-C
#   test          the subset that CI runs
#   suite         TiDB's tests/integrationtest
#   realtikv      TiDB's tests/realtikvtest
#   differential  pushed expressions and executors against TiDB's own evaluation
#   workloads     sysbench, TPC-C, index creation, imports, CPU profiles and features
#   backup        backup and restore, with br and with Basalt's commands
#   authorization TiDB, br and TiCDC with their roles
#   mirror        switches of `basalt mirror`; scripts/mirror.sh prepares and calls this
#   bench         pushdown speed against unistore
#   sysbench      sysbench's speed, optionally against another build
#   cache         the memory that returns when SET CONFIG halves the block cache under load
#
# TiDB's programs, at the version of tests/tidb/go.mod, are cached in ${XDG_CACHE_HOME:-~/.cache}/basalt/tidb-VERSION. The first
# run builds them, in about 13 CPU minutes. BASALT_BIN overrides the server binary.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
. scripts/emulators.sh

module=github.com/pingcap/tidb
version=$(awk -v module="$module" '$1 == module { print $2; exit }' tests/tidb/go.mod)
release=v8.5.0
tpc_version=v1.0.7
tpc_sum=h1:su+ZPXu4X3jf8GZOkP/iH0HBfyWmBqhhmL+TGyn1fl4=
seaweedfs_version=4.18

export BASALT_TIDB=$BASALT_CACHE/tidb-$version
export BASALT_REALTIKV=$BASALT_CACHE/realtikv-$version
BASALT_TIDB_ALIASED=$BASALT_CACHE/tidb-aliased-$version-$(cksum <tests/tidb/differential/aliases.go | cut -d' ' -f1)/tidb-server
export BASALT_TIDB_ALIASED
export BASALT_GO_TPC=$BASALT_CACHE/go-tpc-$tpc_version/go-tpc
BASALT_TICDC=$BASALT_CACHE/ticdc-$(awk '$2 == "github.com/pingcap/tiflow" { print $3 }' tests/ticdc/go.mod)/cdc
export BASALT_TICDC

go_build() {
  GOGC=600 go -C tests/tidb build -tags codes -gcflags=all=-dwarf=false \
    -ldflags "-s -w -X $module/pkg/parser/mysql.TiDBReleaseVersion=$release" "$@"
}

build_tidb() {
  go_build -o "$1/" tool
}

# The differential test's TiDB has one more file in its main package. Go's cache has all other packages from build_tidb.
build_aliased_tidb() {
  mkdir -p "$1/main"
  cp "$BASALT_TIDB_SOURCE/cmd/tidb-server/main.go" tests/tidb/differential/aliases.go "$1/main"
  go_build -o "$1/tidb-server" "$1"/main/*.go
  rm -rf "$1/main"
}

# The tests need failpoints, which failpoint-ctl writes into a copy of the source. TiDB's packages are compiled without
# optimization, to save time, and their dependencies as in build_tidb, so that Go's cache has them.
build_realtikv() (
  packages=("$module"/tests/realtikvtest/{addindextest{,1,3,4},{brie,flashback,pessimistic,pipelineddml,pushdown,session,statistics,txn}test})
  export GOGC=600 GOFLAGS="-mod=mod -buildvcs=false"
  mkdir -p "$1/build"
  cp -r --no-preserve=mode "$BASALT_TIDB_SOURCE" "$1/build/tidb"
  cp tests/tidb/go.mod "$1/build"
  sort -u tests/tidb/go.sum "$BASALT_TIDB_SOURCE/go.sum" >"$1/build/go.sum"
  cd "$1/build"
  go mod edit -replace "$module=./tidb"
  go run -gcflags=all=-dwarf=false github.com/pingcap/failpoint/failpoint-ctl enable tidb/{pkg,br/pkg,tests/realtikvtest}
  go test -c -vet=off -tags intest -gcflags=all=-dwarf=false -gcflags="$module/...=-dwarf=false -N -l" \
    -gcflags="$module/pkg/parser/...=-dwarf=false" -ldflags "-s -w" -o "$1/" "${packages[@]}"
  rm -rf "$1/build"
)

# Stores choose features by the version. TiCDC needs packages that the tag `codes` removes.
build_ticdc() {
  GOGC=600 go -C tests/ticdc build -gcflags=all=-dwarf=false \
    -ldflags "-s -w -X github.com/pingcap/tiflow/pkg/version.ReleaseVersion=$release" -o "$1/" tool
}

build_tpc() {
  CGO_ENABLED=0 go build -buildvcs=false -ldflags "-s -w" -o "$1/" ./cmd/go-tpc
}

# run PACKAGE [OPTION...]: runs a Python package of tests/tidb.
run() {
  PYTHONPATH=tests/tidb:tests/python PYTHONDONTWRITEBYTECODE=1 exec "$python" -u -m "$@"
}

command=${1:-}
case $command in
  build | start | test | suite | realtikv | differential | workloads | backup | authorization | mirror | bench | sysbench | cache) shift ;;
  *)
    echo "usage: scripts/tidb.sh build|start|test|suite|realtikv|differential|workloads|backup|authorization|mirror|bench|sysbench|cache [OPTION...]" >&2
    exit 2
    ;;
esac

if ! use_go; then
  [[ $command == build || $command == test ]] || exit 1
  echo "SKIPPED: tidb $command, since Go is missing or too old"
  exit 0
fi

[ "$command" = realtikv ] || build_once "$BASALT_TIDB/tidb-server" "TiDB $release" build_tidb
python=$(python_environment tests/tidb/requirements.txt)/bin/python
[ -n "${BASALT_BIN:-}" ] || build_basalt
export BASALT_BIN=${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt} BASALT_TARGET_DIR

case $command in
  suite | realtikv | differential | test)
    go -C tests/tidb mod download "$module"
    BASALT_TIDB_SOURCE=$(go -C tests/tidb list -m -f '{{.Dir}}' "$module")
    export BASALT_TIDB_SOURCE
    ;;
  workloads | backup | mirror)
    build_once "$BASALT_GO_TPC" "go-tpc $tpc_version" with_go_module "github.com/pingcap/go-tpc@$tpc_version" "$tpc_sum" build_tpc
    ;;
esac

if [ "$command" = realtikv ]; then
  build_once "$BASALT_REALTIKV/txntest.test" "TiDB's Go tests" build_realtikv
fi

if [[ $command == differential || $command == test ]]; then
  build_once "$BASALT_TIDB_ALIASED" "TiDB for the differential test" build_aliased_tidb
fi

if [[ " $* " == *" ticdc_tpcc "* || " $* " == *" ticdc "* ]]; then
  build_once "$BASALT_TICDC" "TiCDC $release" build_ticdc
fi

[[ " $* " != *"_azure "* ]] || install_azurite
[[ " $* " != *"_gcs "* ]] || install_fake_gcs

if [ "$command" = backup ] && conda_install seaweedfs "$seaweedfs_version"; then
  export BASALT_WEED=$BASALT_CACHE/seaweedfs-$seaweedfs_version/bin/weed
fi

case $command in
  build) ;;
  start) run harness "$@" ;;
  test)
    (run differential "$@")
    (run workloads features "$@")
    (run backup quick br_log "$@")
    run suite --quick "$@"
    ;;
  *) run "$command" "$@" ;;
esac
