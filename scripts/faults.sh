#!/usr/bin/env bash
# faults.sh [OPTION...]: runs client-go against three nodes and three PD members under one fault at a time.
# `-h` lists the options and the fault kinds. BASALT_BIN overrides the server binary.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

use_go
export PATH=$PATH:/usr/sbin:/sbin
# Only hung disks need more packages, and without root the program refuses those.
[ "$(id -u)" -ne 0 ] || scripts/deps.sh faults
[ -n "${BASALT_BIN:-}" ] || build_basalt
mkdir -p "$BASALT_TARGET_DIR"
program=$(realpath "$BASALT_TARGET_DIR")/faults
cc -std=c23 -Wall -Wextra -O2 -shared -fPIC -o "$program-clockstep.so" tests/interop/client-go/faults/clockstep/clockstep.c
go build -C tests/interop/client-go -p 2 -buildvcs=false -o "$program" ./faults
exec "$program" -binary "${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}" -clockstep "$program-clockstep.so" "$@"
