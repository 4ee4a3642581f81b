"""Flashbacks that a change of roles interrupts, and requests for history that the mirror has not copied."""

import json

from client.answers import is_empty, values_of
from client.backups import ask, fails, raw_write, read, succeeds, within, write
from client.calls import flashback, prepare_flashback, scan
from client.ctl import Ctl
from client.mirrors import two_sites
from client.patience import wait_for
from client.protos import kv

DESTROYED = {b"k/range/1": b"1"}


def skip_a_moment(mirror):
    """Returns a timestamp at which the standby will have a later commit, but lack an earlier destruction."""
    with mirror.running():
        mirror.catch_up()
    request = kv.UnsafeDestroyRangeRequest(start_key=b"k/range/", end_key=b"k/range0")
    assert is_empty(ask(mirror.source, b"k", request))
    write(mirror.source, {b"k/done": b"2"})
    return mirror.source.timestamps(1)


def abandon_flashback(site):
    version, start = site.timestamps(1), site.timestamps(1)
    assert is_empty(ask(site, b"k", prepare_flashback(version, start, b"k", b"l")))


def test_a_rewind_ends_the_flashback_of_a_trial(mirror):
    source, target = mirror.source, mirror.target
    write(source, {b"k": b"1"})
    with mirror.following():
        mirror("promote", "--trial")
        write(target, {b"k": b"trial", b"k/new": b"trial"})
        abandon_flashback(target)
        mirror("rewind", "--retry-timeout", "20s")
        write(source, {b"k/later": b"1"})
        mirror.catch_up()
        assert read(target, b"k") == {b"k": b"1", b"k/later": b"1"}


def test_a_primary_that_died_in_a_flashback_is_exported(mirror, tmp_path):
    source, target, back, file = mirror.source, mirror.target, mirror.reversed(), tmp_path / "lost.jsonl"
    write(source, {b"k": b"1"})
    with mirror.following():
        pass
    write(source, {b"k": b"lost"})
    abandon_flashback(source)
    source.kill()
    mirror.only(target)("promote")
    source.restart()

    back("rewind", "--export", file)
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert [(line["type"], line["key"], line["value"]) for line in lines] == [("put", b"k".hex(), b"lost".hex())]
    with back.running():
        back.catch_up()
        assert read(source, b"k") == {b"k": b"1"}


def test_a_skipped_moment_is_refused_only_for_the_keys_of_its_gap(mirror):
    write(mirror.source, DESTROYED)
    mirror("start")
    skipped = skip_a_moment(mirror)
    # The end of a skipped interval is refused for all keys.
    wait_for("a later timestamp", lambda: mirror.source.timestamps(1) > skipped + (300 << 18))
    with mirror.running():
        mirror.catch_up()
        mirror("switch")
    site, start = mirror.target, mirror.target.timestamps(1)
    assert values_of(ask(site, b"k", scan(b"k", b"k/r", skipped)).pairs) == {b"k/done": b"2"}
    assert "has not copied" in ask(site, b"k", scan(b"k", b"l", skipped)).error.abort
    assert "has not copied" in ask(site, b"k", prepare_flashback(skipped, start, b"k", b"l")).error
    assert read(site, b"k") == {b"k/done": b"2"}


def switch_after_a_history(mirror):
    """Returns a timestamp from before the copy, and one from after it."""
    write(mirror.source, {b"k/changed": b"old", b"k/deleted": b"old"})
    before = mirror.source.timestamps(1)
    write(mirror.source, {b"k/changed": b"new", b"k/deleted": None})
    with mirror.following():
        after = mirror.source.timestamps(1)
        write(mirror.source, {b"k/later": b"1"})
        mirror("switch")
    return before, after


def test_a_flashback_to_before_the_copy_is_refused(mirror):
    site, (before, after) = mirror.target, switch_after_a_history(mirror)
    start = site.timestamps(1)
    assert "has not copied" in ask(site, b"k", prepare_flashback(before, start, b"k", b"l")).error
    assert is_empty(ask(site, b"k", prepare_flashback(after, start, b"k", b"l")))
    assert "has not copied" in ask(site, b"k", flashback(before, start, site.timestamps(1), b"k", b"l")).error
    assert read(site, b"k") == {b"k/changed": b"new", b"k/later": b"1"}

    start = site.timestamps(1)
    assert is_empty(ask(site, b"k", prepare_flashback(after, start, b"k", b"l")))
    assert is_empty(ask(site, b"k", flashback(after, start, site.timestamps(1), b"k", b"l")))
    assert read(site, b"k") == {b"k/changed": b"new"}


def test_an_incremental_backup_from_before_the_copy_is_refused(mirror, tmp_path):
    site, (before, after) = mirror.target, switch_after_a_history(mirror)
    words = "backup", "--mode", "txn", *within(b"k"), "--since-ts"
    assert "has not copied the changes" in fails(site, *words, before, "--storage", tmp_path / "refused")
    succeeds(site, *words, after, "--storage", tmp_path / "served")


def test_a_feed_from_before_the_copy_is_refused(mirror):
    site, (before, after) = mirror.target, switch_after_a_history(mirror)
    ctl, words = Ctl(site.pd_address, "--txn"), ("watch", "--until", str(site.timestamps(1)), "--from")
    assert "has not copied the changes" in ctl.error(*words, str(before))
    assert "k/later" in ctl(*words, str(after))


def test_a_raw_feed_from_before_the_copy_is_refused(tmp_path):
    with two_sites(tmp_path, kv.V2) as mirror:
        raw_write(mirror.source, {b"r\0\0\0early": b"1"})
        before = mirror.source.timestamps(1)
        with mirror.following():
            after = mirror.source.timestamps(1)
            mirror("switch")
        site = mirror.target
        raw_write(site, {b"r\0\0\0later": b"1"})
        ctl = Ctl(site.pd_address, "--keyspace=DEFAULT")
        words = "watch", "--until", str(site.timestamps(1)), "--from"
        assert "has not copied the changes" in ctl.error(*words, str(before))
        assert "later" in ctl(*words, str(after))
