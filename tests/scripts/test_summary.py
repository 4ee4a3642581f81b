"""CI fails on a skip that is not allowed."""

import os
import subprocess
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    ("ci", "skip", "status"), [("true", "the advisories of cargo deny", 0), ("true", "TiDB", 1), ("", "TiDB", 0)]
)
def test_skips_are_listed_and_judged(tmp_path, ci, skip, status):
    (tmp_path / "main.log").write_text(f"== build: 12 s\nSKIPPED: {skip}\n")
    command = [Path(__file__).parents[2] / "scripts" / "test-summary.sh", tmp_path]
    done = subprocess.run(command, env={**os.environ, "CI": ci}, capture_output=True, text=True, check=False)
    assert done.returncode == status
    assert skip in done.stdout
    assert "12\tbuild" in done.stdout
