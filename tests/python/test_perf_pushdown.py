"""The workload that trains the coprocessor's profile."""

import json
import subprocess

from client.process import binary


def test_every_plan_of_the_pushdown_workload_returns_rows(start, tmp_path):
    with start("pushdown") as cluster:
        cluster.split(b"", b"txnkey-ct_r" + (1 << 63 | 150).to_bytes(8, "big"))
        command = [binary(), "perf", "run", "pushdown", "--pd", cluster.pd_address, "--keys", "300", "--seconds", "1"]
        subprocess.run([*command, "--json", tmp_path / "result"], check=True, timeout=120)
    assert json.loads((tmp_path / "result").read_text())["operations_per_second"] > 0
