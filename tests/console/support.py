"""Load and screenshots for the console's tests."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from client.process import ROOT, binary
from playwright.sync_api import Page

HTML = "<img/src=x/onerror=alert(1)>"


def screenshot(page: Page, name: str) -> None:
    folder = Path(os.environ.get("BASALT_TARGET_DIR", ROOT / "target")) / "console"
    page.screenshot(path=folder / f"{name}.png", full_page=True)


@contextmanager
def load(pd: str, workload: str, rate: int, keys: int) -> Iterator[None]:
    """Runs a workload of `basalt perf run` within the block, for at most five minutes."""
    command = [binary(), "perf", "run", workload, "--pd", pd, "--rate", rate, "--keys", keys, "--seconds", 300]
    process = subprocess.Popen([str(part) for part in command], stdout=subprocess.DEVNULL)
    try:
        yield
        assert process.poll() is None, "the load has ended early"
    finally:
        process.kill()
        process.wait()
