#!/usr/bin/env bash
# baseline.sh [COMMIT]: builds a commit, by default release 0.4.0, into the cache once, and prints the binary's path.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

commit=$(git rev-parse --short=8 "${1:-66a33077}^{commit}")
# Only builds by the same compilers are comparable.
directory=$BASALT_CACHE/baseline-$commit-$({ rustc --version && ${CXX:-c++} --version; } | cksum | cut -d' ' -f1)
exec 9>"$directory.lock"
flock 9
if [ ! -x "$directory/basalt" ]; then
  checkout=$(mktemp -d "$BASALT_CACHE/baseline-source.XXXXXX")
  trap 'rm -rf "$checkout"' EXIT
  git archive "$commit" | tar -x -C "$checkout"
  CARGO_TARGET_DIR=$checkout/target make -C "$checkout" build >&2
  mkdir -p "$directory"
  cp "$checkout/target/release/basalt" "$directory/partial"
  mv "$directory/partial" "$directory/basalt"
fi
echo "$directory/basalt"
