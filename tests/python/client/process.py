"""A `basalt dev` cluster as a process of its own: how it is started, waited for and ended."""

import json
import os
import select
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from .patience import wait_for

ROOT = Path(__file__).parents[3]
READY_SECONDS = 120
STOP_SECONDS = 60
CORES = int(os.environ.get("BASALT_TEST_CORES", "1"))
"""The cores of a node whose test names no number."""


def binary() -> Path:
    """`BASALT_BIN`, or what `make build` has built."""
    path = Path(os.environ.get("BASALT_BIN", ROOT / "target" / "release" / "basalt"))
    if not path.is_file():
        raise RuntimeError(f"{path} is missing: run `make build` first")
    return path


def tail(log: Path, lines: int = 40) -> str:
    """The end of a log."""
    return "\n".join(log.read_text(errors="replace").splitlines()[-lines:])


def _ready(process: subprocess.Popen, log: Path) -> dict:
    """The line that `dev` writes once clients can connect."""
    readable, _, _ = select.select([process.stdout], [], [], READY_SECONDS)
    line = process.stdout.readline() if readable else b""
    if not line:
        raise RuntimeError(f"basalt was not ready within {READY_SECONDS} s:\n{tail(log)}")
    return json.loads(line)["ready"]


def _end(process: subprocess.Popen, log: Path) -> None:
    """Stops it in order; what does not stop is killed, and its children end with it."""
    process.send_signal(signal.SIGTERM)
    try:
        code = process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        code = process.wait()
    finally:
        process.stdout.close()
    if code != 0:
        raise RuntimeError(f"basalt dev ended with {code}:\n{tail(log)}")


@contextmanager
def dev(
    folder: Path,
    nodes: "int | None" = 1,
    config: str = "",
    cores: "int | None" = CORES,
    keeps_data: bool = False,
    pds: int = 1,
    flags: Sequence[str] = (),
) -> Iterator[dict]:
    """A cluster on free ports; what it says of itself when it is ready. Of the folder its log stays, and its data if
    the next one there is to go on with them."""
    folder.mkdir(parents=True, exist_ok=True)
    if "[resolved-ts]" not in config:
        # Each round raises `max_ts`, of which tests know the very number.
        config += '\n[resolved-ts]\nadvance-ts-interval = "0s"\n'
    (folder / "node.toml").write_text(config)
    log = folder / "log"
    command = [os.fspath(binary()), "dev", "--die-with-parent", "--pd-port", "0", "--allow-buffered"]
    command += [] if nodes is None else ["--nodes", str(nodes)]
    command += ["--pds", str(pds), *flags]
    command += [] if cores is None else ["--cores", str(cores)]
    command += ["--data-dir", os.fspath(folder / "data"), "--config", os.fspath(folder / "node.toml")]
    with log.open("ab") as errors:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors)
    try:
        yield _ready(process, log)
    finally:
        try:
            _end(process, log)
        finally:
            if not keeps_data:
                shutil.rmtree(folder / "data", ignore_errors=True)


@contextmanager
def stopped(*pids: int) -> Iterator[None]:
    """Processes that stand still within the block, all of their threads."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        wait_for("processes to stand still", lambda: all(_stands_still(pid) for pid in pids))
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _stands_still(pid: int) -> bool:
    # The state follows the name, which is in brackets.
    states = [path.read_text().rpartition(")")[2].split()[0] for path in Path(f"/proc/{pid}/task").glob("*/stat")]
    return all(state == "T" for state in states)
