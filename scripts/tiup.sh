#!/usr/bin/env bash
# tiup.sh [OPTION...]: rolling restarts with the requests of TiUP, while client-go writes. TiUP itself is not run.
# `-h` lists the options. BASALT_BIN overrides the server binary.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

use_go
[ -n "${BASALT_BIN:-}" ] || build_basalt
mkdir -p "$BASALT_TARGET_DIR"
program=$(realpath "$BASALT_TARGET_DIR")/tiup-test
go build -C tests/interop/client-go -p 2 -buildvcs=false -o "$program" ./tiup
exec "$program" -binary "${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}" "$@"
