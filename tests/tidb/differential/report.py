"""Counts what was compared, and prints mismatches."""

from dataclasses import dataclass


@dataclass
class Report:
    is_verbose: bool
    compared: int = 0
    mismatches: int = 0
    unpushed: int = 0

    def mismatch(self, what: str, expected: str, actual: str) -> None:
        self.mismatches += 1
        print(f"MISMATCH {what}\n    TiDB:  {expected}\n    store: {actual}")

    def not_pushed(self, what: str) -> None:
        self.unpushed += 1
        if self.is_verbose:
            print(f"not pushed: {what}")
