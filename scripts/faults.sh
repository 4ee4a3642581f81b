#!/usr/bin/env bash
# faults.sh [OPTION...]: stock client-go against three nodes and three PD members under one fault at a time.
# `-h` lists the options and the fault kinds. BASALT_BIN names another server than the one built here.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

if ! use_go; then
  echo "faults: Go is needed to build the client (https://go.dev/dl)" >&2
  exit 1
fi
export PATH=$PATH:/usr/sbin:/sbin
# The program refuses the fault kinds whose tools are missing, and the others can run without them.
scripts/deps.sh faults || echo "faults: continuing without these packages" >&2
faketime=$(compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' | head -n 1) || true
[ -n "${BASALT_BIN:-}" ] || build_basalt
mkdir -p "$BASALT_TARGET_DIR"
program=$(realpath "$BASALT_TARGET_DIR")/faults
go build -C tests/interop/client-go -p 2 -buildvcs=false -o "$program" ./faults
exec "$program" -binary "${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}" -faketime "$faketime" "$@"
