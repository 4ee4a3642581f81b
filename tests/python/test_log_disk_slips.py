"""An operator's slips with a log directory: none may cost the node its Raft logs."""

import shutil

import pytest
from test_log_disk import log_files, site  # noqa: F401
from test_lost_files import content


def test_the_log_directory_may_have_the_name_that_tikv_gives_it(site):  # noqa: F811
    (site.data / "raft-engine/lost+found").mkdir(parents=True)
    for _ in range(2):
        site.run(site.data / "raft-engine")
    site.ctl(*site.move(site.data))
    site.run()


def test_logs_that_were_moved_back_by_hand_are_not_deleted(site, tmp_path):  # noqa: F811
    logs = tmp_path / "logs"
    site.run(logs)
    by_hand, proper = site.data / "shard-000/log", logs / "shard-000/log"
    proper.rename(by_hand)
    site.refuses("shard-000/log is missing or empty", logs)
    before = content(site.data)
    site.ctl.run(*site.move(logs))
    assert content(site.data) == before

    # Both paths now lead to the only copy.
    proper.symlink_to(by_hand)
    assert "no move has left" in site.run(logs)
    assert "no move has left" in site.ctl.error(*site.move(site.data))
    proper.unlink()
    by_hand.rename(proper)
    by_hand.symlink_to(proper)
    site.run(logs)
    assert "no move has left" in site.ctl.error(*site.move(site.data))
    by_hand.unlink()
    site.ctl(*site.move(site.data))
    site.run()


@pytest.mark.parametrize("inside", ["link/import/logs", "logs/../node/import", "logs/shard-000/new"])
def test_no_path_leads_a_move_into_a_directory_that_gets_deleted(site, tmp_path, inside):  # noqa: F811
    site.run(tmp_path / "logs")
    (tmp_path / "link").symlink_to(site.data)
    assert "that the node manages" in site.ctl.error(*site.move(tmp_path / inside))
    site.run(tmp_path / "logs")


def test_an_unfinished_copy_does_not_become_the_log_directory(site, tmp_path):  # noqa: F811
    logs, copy = tmp_path / "logs", tmp_path / "copy"
    site.run(logs)
    shutil.copytree(logs, copy, ignore=shutil.ignore_patterns("shard-001"))
    site.refuses("shard-001/log is missing or empty", copy)
    assert "shard-001/log is missing or empty" in site.ctl.error(*site.move(copy))
    site.run()


def test_a_copy_of_the_data_directory_does_not_take_the_logs_of_the_original(site, tmp_path):  # noqa: F811
    logs, original, copy = tmp_path / "logs", site.data, tmp_path / "copy"
    site.run(logs)
    shutil.copytree(original, copy)
    before = content(logs)
    assert "is a copy" in site.ctl.error("check-log", f"--data-dir={copy}")
    site.ctl("move-logs", f"--data-dir={copy}", f"--to={copy}", "--allow-buffered")
    assert content(logs) == before and len(log_files(copy)) == len(log_files(logs))
    site.run(logs)
    # A data directory that was only renamed still owns its logs.
    site.data = original.rename(tmp_path / "renamed")
    site.ctl(*site.move(site.data))
    assert not log_files(logs)
    site.run()
