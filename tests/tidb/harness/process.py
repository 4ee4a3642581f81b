"""Child processes with a log file each, and free loopback ports for them."""

import os
import random
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

HOST = "127.0.0.1"
# Below the ephemeral range, so that no outgoing connection takes a port while its server restarts.
PORTS = range(21000, 32000)
STOP_SECONDS = 60

_ports_taken: set[int] = set()
_ports_lock = threading.Lock()


class Failure(Exception):
    """A failed check or server. Runners print its text without a traceback."""


def free_port() -> int:
    """A free loopback port that no earlier call returned."""
    with _ports_lock:
        for port in random.SystemRandom().sample(PORTS, 1000):
            with socket.socket() as probe:
                try:
                    probe.bind((HOST, port))
                except OSError:
                    continue
            if port not in _ports_taken:
                _ports_taken.add(port)
                return port
    raise Failure(f"no free port from {PORTS.start} to {PORTS.stop}")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def wait_until(what: str, condition: Callable[[], object], seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds:.0f} s in vain for {what}")
        time.sleep(0.2)


class Process:
    """A program that can be started repeatedly. It runs in `directory`, and appends its output to NAME.log there.

    The kernel kills it when the thread that started it ends.
    """

    def __init__(
        self, name: str, directory: Path, command: Sequence[object], environment: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self.log = directory / f"{name}.log"
        self._directory = directory
        self._command = [str(word) for word in command]
        self._environment = {**os.environ, "TMPDIR": str(directory), **(environment or {})}
        self._child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        guard = ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                guard + self._command,
                cwd=self._directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def is_running(self) -> bool:
        return self._child is not None and self._child.poll() is None

    def check_alive(self) -> None:
        """Fails if the process ended without `stop` or `kill`."""
        if self._child is not None and self._child.poll() is not None:
            raise Failure(f"{self.name} exited with {self._child.returncode}:\n{self.tail()}")

    def check_not_failed(self) -> None:
        """Fails if the process ended with an error."""
        if self._child is not None and self._child.poll():
            self.check_alive()

    def wait_until(self, what: str, condition: Callable[[], object], seconds: float = 120) -> None:
        """Like the function of this name, but fails at once if the process ends."""

        def holds() -> object:
            self.check_alive()
            return condition()

        wait_until(f"{self.name} {what}", holds, seconds)

    def wait(self, seconds: float) -> int:
        """Waits for the program to end, and returns its exit code."""
        assert self._child is not None
        try:
            return self._child.wait(seconds)
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.name} took more than {seconds:.0f} s:\n{self.tail()}") from None
        finally:
            self.kill()

    def finish(self, seconds: float) -> str:
        """Waits for the program to succeed, and returns its output."""
        if code := self.wait(seconds):
            raise Failure(f"{self.name} exited with {code}:\n{self.tail()}")
        return self.output()

    def run(self, seconds: float) -> str:
        self.start()
        return self.finish(seconds)

    def stop(self) -> None:
        """Sends SIGTERM, and SIGKILL if the process outlasts `STOP_SECONDS`."""
        if self._child is not None:
            self._child.send_signal(signal.SIGTERM)
            try:
                self._child.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                print(f"{self.name} did not stop within {STOP_SECONDS} s, and is killed")
        self.kill()

    def kill(self) -> None:
        child, self._child = self._child, None
        if child is not None:
            child.kill()
            child.wait()

    def output(self) -> str:
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def tail(self) -> str:
        return "\n".join(line[:400] for line in self.output().splitlines()[-15:])

    def cpu_seconds(self) -> float:
        """User and system time of all threads."""
        fields = self._proc("stat").rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self) -> int:
        return int(self._proc("statm").split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def _proc(self, name: str) -> str:
        assert self._child is not None
        return Path(f"/proc/{self._child.pid}/{name}").read_text()
