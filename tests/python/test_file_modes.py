"""Other users of the machine can read none of Basalt's files, whatever the umask."""

import os
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from client.backups import succeeds, write
from client.cluster import Cluster
from client.process import binary, dev
from client.servers import start_node, start_pd
from test_encryption import key_file, settings


@pytest.fixture(autouse=True)
def open_umask():
    before = os.umask(0o002)
    yield
    os.umask(before)


def tree(*roots):
    return [path for root in roots for path in (root, *root.rglob("*"))]


def open_to_others(*roots):
    return [path for path in tree(*roots) if path.stat().st_mode & 0o007]


def test_data_and_backups_are_closed_to_others_but_not_to_the_group(tmp_path):
    with dev(tmp_path, cores=1, keeps_data=True) as about:
        cluster = Cluster(about)
        write(cluster, {b"key": b"value"})
        succeeds(cluster, "backup", "-s", tmp_path / "backup")
        cluster.close()
    assert open_to_others(tmp_path / "data", tmp_path / "backup") == []
    assert {path.stat().st_mode & 0o060 for path in tree(tmp_path / "backup")} == {0o060}


def test_a_start_closes_the_files_of_a_release_and_no_others(tmp_path):
    data, logs, log = tmp_path / "node", tmp_path / "logs", tmp_path / "own.log"
    config = f'raft-engine.dir = "{logs}"\nlog.file.filename = "{log}"\n' + settings(key=key_file(tmp_path, "master"))
    own = [data, logs, log, tmp_path / "pd", tmp_path / "master.key", tmp_path / "own.log.20300101T000000"]
    own[-1].write_text("rotated")

    def run():
        with ExitStack() as stack:
            start_node(stack, tmp_path, data, start_pd(stack, tmp_path).ready()["address"], config, 1).ready()

    run()
    for path in tree(*own):
        path.chmod(0o755 if path.is_dir() else 0o644)
    (data / "notes").write_text("not Basalt's")
    run()
    assert open_to_others(*own) == [data, data / "notes"]


def test_a_readable_master_key_of_another_owner_is_refused(tmp_path):
    if os.geteuid():
        pytest.skip("only root can give a file away")
    with tempfile.TemporaryDirectory(dir="/tmp") as name, ExitStack() as stack:
        root = Path(name)
        config, key = settings(key=key_file(root, "master")), root / "master.key"
        root.chmod(0o755)
        os.chown(key, 12345, 12345)
        with pytest.raises(RuntimeError, match="every user of the machine can read"):
            start_node(stack, tmp_path, tmp_path / "node", "127.0.0.1:0", config, 1).ready()
        assert not (tmp_path / "node").exists()
        check = [binary(), "serve", "--config", tmp_path / "node.toml", "--config-check"]
        assert subprocess.run(check, capture_output=True, check=False).returncode == 1
        key.chmod(0o640)
        assert subprocess.run(check, capture_output=True, check=False).returncode == 0
