#!/bin/sh
# Runs rustc unchanged. Its path gives each checkout's crates their own hash: see share_build_directory in env.sh.
exec "$@"
