"""A running log backup notices files that its storage has lost."""

import pytest
from client.backups import running, succeeds, write
from client.patience import wait_for
from test_log_backup import back_up, findings, logged_moment, logging


@pytest.mark.parametrize(("suffix", "contents"), [(".log", b"short"), (".meta", None)])
def test_a_lost_file_fails_the_checks_until_the_log_is_truncated(start, key, tmp_path, suffix, contents):
    with start(f"log-audit{suffix}") as cluster, logging(cluster, tmp_path):
        write(cluster, {key: b"0"})
        logged_moment(cluster)
        [path] = tmp_path.rglob(f"*{suffix}")
        path.write_bytes(contents) if contents else path.unlink()
        wait_for("the finding", lambda: "log-backup-fails" in findings(cluster))
        with running(cluster, "backup", "log", "status", "--check") as check:
            assert "the log is damaged" in check.communicate(timeout=120)[1]
            assert check.returncode == 1
        if suffix == ".meta":
            write(cluster, {key: b"1"})
            logged_moment(cluster)
            back_up(cluster, tmp_path, key)
            logged_moment(cluster)
            succeeds(None, "backup", "log", "truncate", "-s", tmp_path / "log", "--keep", tmp_path / "txn")
            wait_for("the end of the finding", lambda: not findings(cluster))
