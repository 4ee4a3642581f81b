#!/usr/bin/env bash
# cargo-deny on licences, bans and sources. `scripts/deny.sh advisories` checks the advisories, whose database is online.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

# The newest that conda-forge has. Compiling a newer one would add minutes to a first run.
version=0.19.0

if conda_install cargo-deny "$version"; then
  deny=$BASALT_CACHE/cargo-deny-$version/bin/cargo-deny
elif ! deny=$(command -v cargo-deny); then
  echo "SKIPPED: cargo deny, which is not installed (install micromamba, or: cargo install --locked cargo-deny@$version)"
  [ "${1:-}" != advisories ]
  exit
fi

if [ "${1:-}" = advisories ]; then
  "$deny" --locked --workspace check advisories
else
  "$deny" --locked --workspace check licenses bans sources
  echo "SKIPPED: the advisories of cargo deny, which need the internet (make audit)"
fi
