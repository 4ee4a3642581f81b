"""The benchmarks of `make size-bench`."""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from . import connections, large_node, slow_disk

CASES = {"connections": connections.run, "data": large_node.run, "disk": slow_disk.run}

if len(sys.argv) < 2 or sys.argv[1] not in CASES:
    sys.exit("usage: size_bench connections [COUNT] | data [GB [MINUTES]] | disk [MB_PER_SECOND [MINUTES]]")
with tempfile.TemporaryDirectory(prefix="basalt-size-") as root, ExitStack() as stack:
    CASES[sys.argv[1]](stack, Path(root), *map(int, sys.argv[2:]))
