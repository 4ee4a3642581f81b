"""The benchmarks of `make measure`."""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from . import bulk_writes, changes, connections, crowds, large_node, lookups, restores, security, slow_disk, versions

CASES = {"connections": connections.run, "data": large_node.run, "disk": slow_disk.run}
CASES |= {"changes": changes.under_load, "idle-feeds": changes.idle, "catch-up": changes.catch_up}
CASES |= {"replay": restores.replay, "old-log": restores.old_log, "apply": restores.apply}
CASES |= {"encryption": security.encryption, "authorization": security.authorization, "versions": versions.run}
CASES |= {"lookups": lookups.run, "bulk-writes": bulk_writes.run}
CASES |= {"neighbours": crowds.neighbours, "capped": crowds.capped, "retries": crowds.retries}
CASES |= {"hot-shard": crowds.hot_shard}

if len(sys.argv) < 2 or sys.argv[1] not in CASES:
    sys.exit(
        "usage: size_bench connections [COUNT] | data [GB [MINUTES]] | disk [MB_PER_SECOND [MINUTES]]"
        " | changes [ROUNDS] | idle-feeds [REGIONS] | catch-up [TABLES]"
        " | replay [KEYS] | old-log [DAYS] | apply [MIB]"
        " | encryption [ROUNDS] | authorization [ROUNDS] | versions [ROUNDS] | lookups [ROUNDS]"
        " | bulk-writes [ROUNDS] | neighbours [SECONDS] | capped [MINUTES] | retries [ROUNDS] | hot-shard [SHARDS]"
    )
with tempfile.TemporaryDirectory(prefix="basalt-size-") as root, ExitStack() as stack:
    CASES[sys.argv[1]](stack, Path(root), *map(int, sys.argv[2:]))
