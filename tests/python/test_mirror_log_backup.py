"""A log backup of either cluster of a mirror."""

from concurrent.futures import ThreadPoolExecutor

from client.backups import ask, fails, read, succeeds, write
from client.calls import batch_rollback
from client.mirrors import Site
from test_log_backup import back_up, findings, logged_moment, restore, start_log, status
from test_mirror_history import DESTROYED, skip_a_moment


def test_the_rollbacks_that_a_switch_removes_leave_no_gap(mirror, tmp_path):
    source = mirror.source
    start_log(source, tmp_path)
    with mirror.following(), ThreadPoolExecutor() as pool:
        # As a client does whose prewrites the fence refuses.
        switch, rolled_back = pool.submit(mirror, "switch"), 0
        while not switch.done():
            rolled_back += not ask(source, b"k", batch_rollback(source.timestamps(1), b"k")).HasField("error")
        switch.result()
        mirror.reversed().catch_up()
        logged_moment(source)
        assert rolled_back > 0 and status(source)["gaps"] == []


def test_the_log_of_a_standby_refuses_only_the_moments_that_the_mirror_has_skipped(mirror, tmp_path):
    source, target = mirror.source, mirror.target
    write(source, DESTROYED)
    with mirror.following():
        start_log(target, tmp_path)
        mirror.catch_up()
        back_up(target, tmp_path, b"k")
    skipped = skip_a_moment(mirror)
    with mirror.running():
        mirror.catch_up()
        later = logged_moment(target)
        assert [gap["skipped"] for gap in status(target)["gaps"]] == [True] and findings(target) == []

    third = Site(source.stack, tmp_path, "c")
    assert "mirror has jumped" in fails(third, *restore(tmp_path, skipped))
    succeeds(third, *restore(tmp_path, later))
    assert read(third, b"k") == {b"k/done": b"2"}
