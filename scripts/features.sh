#!/usr/bin/env bash
# Fails if the package `feature-set` resolves other features than the whole workspace with its tests.
#
# Every make target selects that package or the whole workspace. If these two agree, so does each selection between them,
# and no target compiles a dependency that another one has compiled.
set -euo pipefail
cd "$(dirname "$0")/.."

# One line for each third-party package and feature list. Build dependencies have feature lists of their own.
resolved() {
  cargo tree --locked --color never --prefix none --format '{p} [{f}]' "$@" | sed -e '/^$/d' -e '\| (/|d' -e 's/ (\*)$//' | sort -u
}

selected=$(resolved --package feature-set --edges normal,build)
everything=$(resolved --workspace --edges normal,build,dev)
if ! diff <(echo "$selected") <(echo "$everything") >&2; then
  echo "features: feature-set (<) and the workspace (>) differ; add the dependency to tests/feature-set/Cargo.toml" >&2
  exit 1
fi
echo "features: one set for all targets"
