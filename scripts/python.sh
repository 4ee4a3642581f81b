#!/usr/bin/env bash
# The Python test client (tests/python) against target/release/basalt, or the binary that BASALT_BIN names. Its packages, pinned
# in requirements.txt, go into an environment in the cache directory. Skipped without Python 3.9 or newer.
# Arguments go to pytest: `scripts/python.sh -k deadline`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

skip() {
  echo "SKIPPED: python, since $1"
  exit 0
}

command -v python3 >/dev/null || skip "Python is not installed"
python3 -c 'import sys; sys.exit(sys.version_info < (3, 9))' || skip "$(python3 --version) is older than 3.9"
python3 -c 'import ensurepip, venv' 2>/dev/null || skip "Python's venv or pip is missing (Debian: apt install python3-venv)"

binary=${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}
[ -x "$binary" ] || {
  echo "python: $binary is missing: run \`make build\` first" >&2
  exit 1
}

environment=$(python_environment tests/python/requirements.txt)

BASALT_BIN=$(realpath "$binary") PYTHONDONTWRITEBYTECODE=1 \
  exec "$environment/bin/python" -m pytest -c tests/python/pytest.ini --rootdir tests/python --ignore tests/cloud --ignore tests/monitoring --ignore tests/console --ignore tests/scripts -q "$@"
