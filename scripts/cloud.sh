#!/usr/bin/env bash
# Tests backups on Azurite and fake-gcs-server: `scripts/cloud.sh [PART [OPTION...]]`. Without a part, all run.
#
#   backends  the suite of external-storage. Options go to nextest.
#   commands  Basalt's commands (tests/cloud). Options go to pytest.
#   tpcc      TPC-C through an outage and a restore to a moment, with br and with the commands. Options go to tidb.sh.
#
# Needs Go, Node.js and openssl. BASALT_BIN overrides the server binary.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
. scripts/emulators.sh

backends() {
  PYTHONPATH=tests/python PYTHONDONTWRITEBYTECODE=1 python3 -m client.emulators \
    bash -c '. scripts/lib.sh && nextest "$@"' - --package external-storage --test it --run-ignored only emulator "$@"
}

commands() {
  [ -n "${BASALT_BIN:-}" ] || build_basalt
  PYTHONPATH=tests/python scripts/python.sh tests/cloud "$@"
}

tpcc() {
  scripts/tidb.sh backup {br,commands}_log_tpcc_{azure,gcs} --nodes 1 --pds 1 --fault-seconds 0 "$@"
}

case ${1:-all} in
  all) parts=(backends commands tpcc) ;;
  backends | commands | tpcc) parts=("$1") ;;
  *)
    echo "usage: scripts/cloud.sh [backends|commands|tpcc [OPTION...]]" >&2
    exit 2
    ;;
esac

install_azurite
install_fake_gcs
for part in "${parts[@]}"; do
  step "$part" "$part" "${@:2}"
done
