#!/usr/bin/env bash
# Interoperability tests. Builds the stock PD (tikv/pd) from its Go module and the client-go test programs, then runs
# the tests that need them. Skipped without Go.
#
# The server is cached in ${XDG_CACHE_HOME:-~/.cache}/basalt/pd-VERSION, so that only the first run builds it.
# BASALT_STOCK_PD=FILE uses an existing server binary. `scripts/interop.sh build` runs no tests.
# `scripts/interop.sh pd` builds only the server, and prints its path last.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

# PD's release tags are not valid module versions, because the module path lacks the major version. A cache-only proxy
# has only the pseudo-versions that other modules depend on. This one is from April 2024, between v8.0.0 and v8.1.0.
# The hash comes from the Go checksum database.
pd_version=v1.1.0-beta.0.20240407022249-7179657d129b
pd_sum=h1:t2XoZp4UHrkPpYPsxbRTRVExJnriWlh+ZsDIfpYyd98=
pd_release=v8.1.0-alpha

cache=$BASALT_CACHE/pd-$pd_version

build_pd() {
  local info=github.com/tikv/pd/pkg/versioninfo
  nice go build -p 2 -buildvcs=false -tags without_dashboard \
    -ldflags "-s -w -X $info.PDReleaseVersion=$pd_release -X $info.PDGitHash=${pd_version##*-}" \
    -o pd-server ./cmd/pd-server
  mkdir -p "$cache"
  mv pd-server "$cache/"
}

build_clients() (
  cd tests/interop/client-go
  mkdir -p "$BASALT_CLIENT_GO/newest"
  nice go build -p 2 -buildvcs=false -o "$BASALT_CLIENT_GO/" ./...
  nice go build -p 2 -buildvcs=false -tags newest -modfile newest.mod -o "$BASALT_CLIENT_GO/newest/" ./...
  nice go -C current build -p 2 -buildvcs=false -o "$BASALT_CLIENT_GO/" .
)

test_fault_checkers() {
  nice go -C tests/interop/client-go test -p 2 -vet=off ./faults ./internal/bank
}

if ! use_go; then
  echo "SKIPPED: interop, since Go is missing or too old"
  exit 0
fi

if [ -z "${BASALT_STOCK_PD:-}" ]; then
  export BASALT_STOCK_PD=$cache/pd-server
  if [ ! -x "$BASALT_STOCK_PD" ]; then
    step "build pd-server $pd_release" with_go_module "github.com/tikv/pd@$pd_version" "$pd_sum" build_pd
  fi
fi

if [ "${1:-}" = pd ]; then
  echo "$BASALT_STOCK_PD"
  exit 0
fi

export BASALT_CLIENT_GO=$BASALT_TARGET_DIR/interop
step "build the Go clients" build_clients
[ "${1:-}" != build ] || exit 0
step "checkers of make faults" test_fault_checkers
build_basalt
step "interop tests" wire_tests interop_pd:: interop_client_go:: authorization::client_go:: --run-ignored only
