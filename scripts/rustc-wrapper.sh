#!/bin/sh
# Runs rustc for the workspace's crates. Its path gives each checkout's crates their own hash: see share_build_directory
# in env.sh.
#
# Test programs take much longer to optimize than they gain from it. The libraries that they link stay optimized.
for argument in "$@"; do
  [ "$argument" != --test ] || exec "$@" -Copt-level=1 -Cdebuginfo=0
done
exec "$@"
