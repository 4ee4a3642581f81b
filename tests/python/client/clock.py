"""Processes whose wall clock a test can step."""

import subprocess
from pathlib import Path

from .process import binary

SOURCE = Path(__file__).parents[2] / "interop/client-go/faults/clockstep/clockstep.c"


class Clock:
    """The wall clock of the processes that run `program`."""

    def __init__(self, root: Path, name: str, offset_seconds: int = 0) -> None:
        self.file, library = root / f"{name}.clock", root / "clockstep.so"
        if not library.exists():
            subprocess.run(["cc", "-shared", "-fPIC", "-O", "-o", library, SOURCE], check=True)
        self.program = ["env", f"LD_PRELOAD={library}", f"CLOCK_OFFSET_FILE={self.file}", str(binary())]
        self.set(offset_seconds)

    def set(self, offset_seconds: int) -> None:
        """Makes the clock differ from the machine's by so much."""
        temporary = self.file.with_suffix(".new")
        temporary.write_text(f"{offset_seconds}\n")
        temporary.replace(self.file)
