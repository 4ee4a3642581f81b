#!/bin/sh
# Runs rustc for the workspace's crates.
#
# Test programs take much longer to optimize than they gain from it. The libraries that they link stay optimized.
case ${CARGO_PKG_NAME:-}/${CARGO_CRATE_NAME:-} in
  # These run models or clients in their own code.
  basalt-wire/it | mvcc/it | pd/it | pd-core/it | raftstore/it) level=1 ;;
  *) level=0 ;;
esac
for argument in "$@"; do
  [ "$argument" != --test ] || exec "$@" "-Copt-level=$level" -Cdebuginfo=0 -Cdebug-assertions=off
done
exec "$@"
