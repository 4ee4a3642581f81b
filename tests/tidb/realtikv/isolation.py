"""Namespaces in which the tests' fixed address and directory belong to this run alone."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from harness.process import Failure

PD_PORT = 2379
TIDB_TEMP_DIR = Path("/tmp/tidb")
MARKER = "BASALT_REALTIKV_ISOLATED_PID"


def isolate() -> None:
    """Restarts the runner with a network that has only loopback, and an empty `TIDB_TEMP_DIR`."""
    if os.environ.get(MARKER) == str(os.getpid()):
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        TIDB_TEMP_DIR.mkdir(exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", TIDB_TEMP_DIR], check=True)
        return
    if not shutil.which("unshare") or not shutil.which("ip"):
        raise Failure("unshare or ip is missing (Debian: apt install util-linux iproute2)")
    unshare = ["unshare", "--net", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        raise Failure("cannot create a network namespace: allow user namespaces, or run as root")
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment[MARKER] = str(os.getpid())
    os.execvpe(unshare[0], [*unshare, sys.executable, "-u", "-m", "realtikv", *sys.argv[1:]], environment)
