"""A missing or old tool is named before anything is built."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def run_with(tmp_path, programs, script):
    """Runs a script while each of `programs` only prints its text. Returns the status and the messages."""
    for name, text in (programs | {"cargo": "cargo has run"}).items():
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{text}'\n")
        (tmp_path / name).chmod(0o755)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("BASALT_", "CC", "CXX"))}
    environment["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    environment |= {"XDG_CACHE_HOME": str(tmp_path), "BASALT_ROCKSDB": "source"}
    done = subprocess.run(["bash", "-c", script], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("program", "text", "script", "needed", "found"),
    [
        ("rustc", "rustc 1.99.1 (0123abc 2026-10-01)", "make build", "Rust 1.100", "1.99.1"),
        ("python3", "Python 3.9.18", "make build", "Python 3.15", "3.9.18"),
        ("python3", "", "make build", "Python 3.15", "no version"),
        ("cc", "12.2.0", "make build", "GCC 16", "12.2.0"),
        ("c++", "15.2.0", "make dist", "GCC 16", "15.2.0"),
        ("old-g++", "9.5.0", "CXX=old-g++ make baseline", "GCC 16", "9.5.0"),
        ("go", "go version go1.26.9 linux/amd64", "make tidb", "Go 1.27", "1.26.9"),
        ("node", "v22.22.3", "make cloud-test", "Node.js 26", "22.22.3"),
    ],
)
def test_an_old_tool_stops_the_build(tmp_path, program, text, script, needed, found):
    status, output = run_with(tmp_path, {program: text}, script)
    assert status != 0 and "cargo has run" not in output
    assert f"{needed} or newer is required" in output and f"gives {found}." in output


def test_later_versions_are_accepted(tmp_path):
    later = {"rustc": "rustc 1.101.0-nightly", "python3": "Python 3.16.0a1", "cc": "17.0.1", "c++": "17.0.1"}
    later |= {"go": "go version go1.28rc1 linux/amd64", "node": "v28.0.0"}
    checks = ". scripts/toolchain.sh && require_build_tools && use_go && require_node"
    assert run_with(tmp_path, later, checks) == (0, "")
