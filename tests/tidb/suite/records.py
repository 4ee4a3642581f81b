"""The outcome of each test, kept on disk so that a run can be resumed."""

import json
import threading
from dataclasses import asdict, dataclass
from pathlib import Path


@dataclass(frozen=True)
class Record:
    name: str
    problem: str
    """Empty if the output matched."""
    seconds: float
    statements: int
    left_out: int


class Records:
    """`results.jsonl`, in which the last line of a test counts, and a diff for each failed test."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._path = directory / "results.jsonl"
        self._lock = threading.Lock()
        lines = self._path.read_text().splitlines() if self._path.exists() else []
        self.latest = {record.name: record for record in (Record(**json.loads(line)) for line in lines)}

    def diff_path(self, name: str) -> Path:
        return self._directory / f"{name.replace('/', '__')}.diff"

    def add(self, record: Record, diff: str) -> None:
        with self._lock, self._path.open("a") as results:
            self.latest[record.name] = record
            results.write(json.dumps(asdict(record)) + "\n")
            if record.problem:
                self.diff_path(record.name).write_text(f"{record.problem}\n{diff}")
            else:
                self.diff_path(record.name).unlink(missing_ok=True)
            outcome = f"FAILED: {record.problem.splitlines()[0][:200]}" if record.problem else "ok"
            print(f"{record.name}: {outcome} ({record.seconds:.0f} s)")

    def close(self) -> None:
        """Blocks all later additions, so that an interrupted test gets no result."""
        self._lock.acquire()
