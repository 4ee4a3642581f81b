#!/usr/bin/env bash
# The Python test client (tests/python) against target/release/basalt, or the binary that BASALT_BIN names. Its packages, pinned
# in requirements.txt, go into an environment in the cache directory.
# Arguments go to pytest: `scripts/python.sh -k deadline`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

binary=${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}
[ -x "$binary" ] || {
  echo "python: $binary is missing: run \`make build\` first" >&2
  exit 1
}

environment=$(python_environment tests/python/requirements.txt)

BASALT_BIN=$(realpath "$binary") PYTHONDONTWRITEBYTECODE=1 \
  exec "$environment/bin/python" -m pytest -c tests/python/pytest.ini --rootdir tests/python --ignore tests/cloud --ignore tests/monitoring --ignore tests/console --ignore tests/scripts -q "$@"
