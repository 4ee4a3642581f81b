#!/usr/bin/env bash
# soak.sh soak|bitflips [OPTION...]: runs client-go against a new cluster under faults, checked against a model.
# `-h` lists the options. BASALT_BIN overrides the server binary.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

use_go
[ -n "${BASALT_BIN:-}" ] || build_basalt
mkdir -p "$BASALT_TARGET_DIR"
program=$(realpath "$BASALT_TARGET_DIR")/soak
go build -C tests/interop/client-go -p 2 -buildvcs=false -o "$program" ./soak
exec "$program" "${1:-}" -binary "${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}" "${@:2}"
