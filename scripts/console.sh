#!/usr/bin/env bash
# Tests the web console in headless Chromium (tests/console). Arguments go to pytest, and BASALT_BIN overrides the binary.
# CHROMIUM names the browser if it is not on the path. Screenshots are saved in target/console.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

if [ -z "${CHROMIUM:-}" ] && ! scripts/deps.sh console; then
  echo "SKIPPED: console, since Chromium could not be installed"
  exit 0
fi
environment=$(python_environment tests/console/requirements.txt)
BASALT_BIN=$(realpath "${BASALT_BIN:-$BASALT_TARGET_DIR/release/basalt}")
export BASALT_BIN PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=tests/python:tests/monitoring
exec "$environment/bin/python" -m pytest -c tests/python/pytest.ini --rootdir tests/console -q tests/console "$@"
