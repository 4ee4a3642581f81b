"""The command line of sysbench."""

import shutil

from .cluster import Cluster
from .process import HOST, Failure

TABLES = 2
# Deadlock, lock timeout, write conflict, expired lock, changed schema, and the connection that TiDB closes when the
# outcome of a commit is unknown.
RETRIED_ERRORS = "1213,1205,9007,8229,8028,2013"


def sysbench_command(cluster: Cluster, test: str, rows: int, threads: int) -> list[str]:
    """Runs `test` on the database `sysbench`, which must exist. The caller adds `prepare` or `run`."""
    if not shutil.which("sysbench"):
        raise Failure("sysbench is missing (Debian: apt install sysbench)")
    command = ["sysbench", test, "--db-driver=mysql", f"--mysql-host={HOST}", f"--mysql-port={cluster.port}"]
    command += ["--mysql-user=root", "--mysql-db=sysbench", f"--mysql-ignore-errors={RETRIED_ERRORS}"]
    return [*command, f"--tables={TABLES}", f"--table-size={rows}", "--auto-inc=off", f"--threads={threads}"]
