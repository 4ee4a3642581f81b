#!/usr/bin/env bash
# mirror.sh [OPTION...] [SCENARIO...]: switches client-go and TiDB between two clusters with `basalt mirror`. Needs Go.
#
# `--help` lists the options and the scenarios. With `--tikv-server FILE`, one of the clusters is a real TiKV under the
# stock PD. BASALT_BIN overrides the server binary.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

use_go

if [[ " $* " == *" --tikv-server"* ]]; then
  BASALT_STOCK_PD=$(scripts/interop.sh pd | tail -n 1)
  export BASALT_STOCK_PD
fi

mkdir -p "$BASALT_TARGET_DIR/interop"
BASALT_CLIENT_GO=$(realpath "$BASALT_TARGET_DIR/interop")
export BASALT_CLIENT_GO
go build -C tests/interop/client-go -p 2 -buildvcs=false -o "$BASALT_CLIENT_GO/" ./mirror ./relay
exec scripts/tidb.sh mirror "$@"
