"""`basalt mirror start` refuses what cannot work, and the first copy outlasts its process."""

from contextlib import ExitStack

from client.backups import ask, random_pairs, raw_write, read, write
from client.calls import MAX, get, mvcc
from client.mirrors import Commands, Mirror, Site
from client.patience import wait_for
from client.protos import kv


def test_a_refused_start_changes_neither_cluster(mirror, tmp_path):
    source, target = mirror.source, mirror.target
    assert "needs --to" in Commands(mirror.log, ["--from", source.pd_address]).error("start")
    assert "needs --from" in mirror.only(target).error("start")
    assert "are the same cluster" in Mirror(source, source).error("start")
    assert "have no mirror" in mirror.error("run")
    with ExitStack() as stack:
        other = Site(stack, tmp_path, "v2", kv.V2)
        assert "same storage.api-version" in Mirror(source, other).error("start")
        assert other.record() == {}
    write(target, {b"own": b"1"})
    assert f"{target.pd_address} has data" in mirror.error("start")
    raw_write(source, {b"raw": b"1"})
    assert "raw keys of API V1" in mirror.error("start")

    assert mirror("status")["state"] == "absent"
    assert [(site.record(), site.holds_gc()) for site in (source, target)] == [({}, False)] * 2
    write(target, {b"own": b"2"})
    assert read(target, b"own") == {b"own": b"2"}


def test_a_start_can_be_repeated_but_not_reversed(mirror):
    assert [mirror("start")["started"] for _ in range(2)] == [True, False]
    assert f"{mirror.source.pd_address} is the primary" in mirror.reversed().error("start")

    status = mirror("status")
    assert [cluster["role"] for cluster in status["clusters"]] == ["primary", "standby"]
    assert (status["frontier"], status["lag_seconds"], status["running"]) == (0, None, False)
    assert "without a complete copy" in str(ask(mirror.target, b"k", get(b"k", MAX)))
    for command in "verify", "switch":
        assert "no complete copy yet" in mirror.error(command)
    assert "no complete copy" in mirror.error("promote", "--trial")


def test_a_killed_copy_resumes_and_includes_the_changes_since(mirror):
    source, target = mirror.source, mirror.target
    prefixes = [b"k%02d/" % number for number in range(24)]
    source.split(b"", *prefixes)
    data = {prefix + b"big": bytes(range(256)) * 256 for prefix in prefixes}
    write(source, data)
    mirror("start")

    # At one region per second, the copy records its first step long before its end.
    with mirror.running("--rate-limit", "64KiB", "--concurrency", 1):
        wait_for("a step of the copy", lambda: target.record()["pending"] != [["", ""]])
    copy = mirror("status")["copy"]
    assert 0 < copy["regions"] < copy["total_regions"]

    changes = {b"k00/big": None, b"k23/big": None, **random_pairs(b"k01/", 5), **random_pairs(b"k22/", 5)}
    write(source, changes)
    with mirror.running():
        mirror.catch_up()
        assert read(target, b"k") == {key: value for key, value in {**data, **changes}.items() if value}
        assert (mirror("status")["copy"], mirror("verify")["differing"]) == (None, 0)
    # A copy that had started over would have lost this mark, and compared instead.
    assert target.record()["is_first_copy"] and "compared again" not in mirror.log.read_text()


def test_a_copy_that_is_killed_before_its_first_step_misses_no_later_delete(mirror):
    source, target = mirror.source, mirror.target
    prefixes = [b"k%02d/" % number for number in range(24)]
    source.split(b"", *prefixes)
    data = {prefix + b"big": bytes(range(256)) * 256 for prefix in prefixes}
    write(source, data)
    mirror("start")

    with mirror.running("--rate-limit", "64KiB", "--concurrency", 1):
        wait_for("a copied key", lambda: ask(target, b"k00/big", mvcc(b"k00/big")).info.writes)
    write(source, {b"k00/big": None})
    with mirror.running():
        mirror.catch_up()
        assert read(target, b"k").keys() == data.keys() - {b"k00/big"}


def test_the_first_frontier_is_readable_at_once(mirror):
    write(mirror.source, {b"k": b"v"})
    mirror("start")
    with mirror.running():
        # Without a pause, so that the node has not polled since.
        frontier = next(filter(None, (mirror.target.record()["frontier"] for _ in range(1_000_000))))
        assert ask(mirror.target, b"k", get(b"k", frontier)).value == b"v"
