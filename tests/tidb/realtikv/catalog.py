"""The tests of TiDB's tests/realtikvtest, and what is known about them."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

# Tests that name an outside address. scripts/tidb.sh does not build the packages that need Google Cloud Storage.
LEFT_OUT = ("brietest/TestShowBackupQueryRedact",)

# Tests that may fail, each with the reason.
EXCEPTIONS: dict[str, str] = {}


def programs() -> Path:
    return Path(os.environ["BASALT_REALTIKV"])


@dataclass(frozen=True)
class Test:
    package: str
    function: str

    @property
    def name(self) -> str:
        return f"{self.package}/{self.function}"

    def command(self, seconds: float) -> list[object]:
        # Without -with-real-tikv, some packages use a built-in store, or pass without doing anything.
        command: list[object] = [programs() / f"{self.package}.test", "-with-real-tikv", "-test.v"]
        return [*command, f"-test.run=^{self.function}$", f"-test.timeout={seconds}s"]


def all_tests() -> list[Test]:
    root = Path(os.environ["BASALT_TIDB_SOURCE"]) / "tests" / "realtikvtest"
    tests = [
        Test(program.stem, function)
        for program in sorted(programs().glob("*.test"))
        for file in sorted((root / program.stem).glob("*_test.go"))
        for function in re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", file.read_text("utf-8"), re.MULTILINE)
    ]
    return [test for test in tests if test.name not in LEFT_OUT]
