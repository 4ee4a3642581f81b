"""A PD and nodes as separate processes, for tests that kill and restart them."""

import json
import select
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from .process import CORES, READY_SECONDS, binary


class Server:
    """A process on free ports, which is killed when `stack` closes."""

    def __init__(self, stack: ExitStack, log: Path, *arguments: str, program: Sequence[str] = ()) -> None:
        self.log = log
        command = [*(program or [str(binary())]), *arguments, "--die-with-parent", "--allow-buffered"]
        with log.open("ab") as errors:
            self.process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors))
        stack.callback(self.kill)

    def ready(self) -> dict[str, Any]:
        """Waits until the process serves, and returns its description."""
        output = self.process.stdout
        assert output
        # `select` fails with thousands of open descriptors.
        poller = select.poll()
        poller.register(output, select.POLLIN)
        line = output.readline() if poller.poll(READY_SECONDS * 1000) else b""
        if not line:
            raise RuntimeError(f"basalt did not start:\n{self.log.read_text()[-2000:]}")
        return {"pid": self.process.pid, **json.loads(line)["ready"]}

    def kill(self) -> None:
        """Ends the process as a crash would."""
        self.process.kill()
        self.process.wait()


def start_pd(stack: ExitStack, root: Path) -> Server:
    """Starts a PD with its data and its log in `root`."""
    return Server(stack, root / "pd.log", "pd", "--addr=127.0.0.1:0", f"--data-dir={root / 'pd'}")


def start_node(stack: ExitStack, root: Path, data: Path, pd: str, config: str, cores: int = CORES) -> Server:
    """Starts a node, with its configuration and its log in `root`."""
    (root / "node.toml").write_text(config)
    flags = ["--addr=127.0.0.1:0", "--status-addr=127.0.0.1:0", f"--cores={cores}", "--no-pin", "--idle-spin-us=0"]
    flags += [f"--pd={pd}", f"--data-dir={data}", f"--config={root / 'node.toml'}"]
    return Server(stack, root / "node.log", "serve", *flags)
