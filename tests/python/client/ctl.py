"""Runs `basalt ctl` against a cluster."""

import json
import subprocess
from typing import Any

from .process import binary

TIMEOUT_SECONDS = 120


class Ctl:
    """`basalt ctl` with a PD address and some flags."""

    def __init__(self, pd: str, *flags: str):
        self.command = [str(binary()), "ctl", "--pd", pd, *flags]

    def run(self, *arguments: str, stdout: int | None = subprocess.PIPE) -> subprocess.CompletedProcess[str]:
        """Runs a command, whatever its outcome."""
        command = [*self.command, *arguments]
        return subprocess.run(
            command, stdout=stdout, stderr=subprocess.PIPE, encoding="utf-8", timeout=TIMEOUT_SECONDS, check=False
        )

    def __call__(self, *arguments: str) -> str:
        """Returns the output of a command that must succeed."""
        done = self.run(*arguments)
        assert done.returncode == 0, (arguments, done.stderr)
        return done.stdout

    def json(self, *arguments: str) -> Any:
        """Returns the JSON result of a command that must succeed."""
        return json.loads(self(*arguments, "--json"))

    def error(self, *arguments: str) -> str:
        """Returns the message of a command that must fail."""
        done = self.run(*arguments)
        assert done.returncode == 1, (arguments, done.stdout, done.stderr)
        return done.stderr
