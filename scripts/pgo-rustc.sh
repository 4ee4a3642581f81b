#!/bin/sh
# Runs rustc for the workspace's crates with the flag that generates or uses a profile (see dist.sh).
#
# A profile names functions by symbols that depend on the wrapper's path, so both builds use this one script.
exec "$@" ${BASALT_PGO_FLAG:+"$BASALT_PGO_FLAG"}
