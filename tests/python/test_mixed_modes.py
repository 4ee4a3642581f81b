"""The tools keep raw and transactional keys apart under API V1."""

import os
import subprocess

import pytest
from client.ctl import Ctl
from client.process import binary, dev


@pytest.mark.parametrize("order", [1, -1])
def test_perf_refuses_the_other_kind_of_keys_and_ctl_warns(tmp_path, order):
    (flags, workload), (other_flags, other_workload) = [([], "get"), (["--txn"], "snapshot-get")][::order]
    with dev(tmp_path) as about:

        def perf_error(*arguments):
            command, env = [binary(), "perf", "run", "--seconds=1", *arguments], os.environ | {"BASALT_PD": about["pd"]}
            done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)
            assert done.returncode == 1
            return done.stderr

        ctl, other = Ctl(about["pd"], *flags), Ctl(about["pd"], *other_flags)
        ctl("split", "m")
        assert [ctl.run("put", key, "long" * 5000).stderr for key in "yz"] == ["", ""]
        for reads in workload, workload.replace("get", "scan"):
            assert "without --no-load" in perf_error(reads, "--no-load")
        assert "must not be mixed" in perf_error(other_workload)
        assert "must not be mixed" in other.run("put", "a", "1").stderr
