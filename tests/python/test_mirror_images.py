"""A whole cluster returns from an older copy of its disks."""

import json

import pytest
from client.backups import ask, raw_read, read, write
from client.calls import batch_rollback, commit, prewrite, put
from client.mirrors import two_sites
from client.patience import wait_for
from client.protos import kv, sst
from test_import import ingest, new_file, stage


def tell_primary(mirror):
    """Waits until the standby is current, and the primary has a copy of its frontier."""
    mirror.catch_up()
    frontier = mirror.target.record()["frontier"]
    wait_for("the primary's copy", lambda: mirror.source.record()["frontier"] >= frontier)


def test_a_running_mirror_notices_that_its_standby_has_gone_back(mirror):
    source, target = mirror.source, mirror.target
    write(source, {b"k0": b"1"})
    with mirror.following():
        target.save_image()
        write(source, {b"k0": None, b"k1": b"1"})
        tell_primary(mirror)
        target.restore_image()
        target.restart()
        write(source, {b"k2": b"1"})
        mirror.catch_up()
        assert read(target, b"k") == {b"k1": b"1", b"k2": b"1"}
    assert "has lost progress, so all data is compared again" in mirror.log.read_text()


def test_a_standby_that_has_gone_back_gets_an_import_again(tmp_path):
    key = b"r\0\0\0imported"
    with two_sites(tmp_path, kv.V2) as mirror, mirror.following():
        source, target = mirror.source, mirror.target
        # The feed does not have an import, and one with an old timestamp is in no later scan of changes either.
        old = source.timestamps(1)
        mirror.catch_up()
        target.save_image()
        client = source.client(key)
        meta = new_file(client)
        stage(source.stores, meta, sst.RawWriteBatch(pairs=[sst.Pair(key=key, value=b"v")], ts=old))
        assert ingest(client, meta).result() == sst.IngestResponse()
        tell_primary(mirror)
        target.restore_image()
        target.restart()
        mirror.catch_up()
        assert raw_read(target, [key]) == {key: b"v"}


@pytest.mark.parametrize("command", ["switch", "promote"])
def test_a_former_primary_gets_the_commits_that_its_copy_lacks(mirror, command):
    source, target, back = mirror.source, mirror.target, mirror.reversed()
    write(source, {b"k0": b"1"})
    with mirror.following():
        source.save_image()
        saved_at = source.timestamps(1)
        write(source, {b"k0": None, b"k1": b"1"})
        if command == "promote":
            # Only the age of its record tells such a copy from the cluster itself.
            wait_for("a later timestamp", lambda: source.timestamps(1) > saved_at + (4000 << 18))
        mirror.catch_up()
        if command == "switch":
            mirror("switch")
    source.restore_image()
    if command == "promote":
        mirror.only(target)("promote")
    source.restart()

    messages = back("rewind", "--discard")["messages"]
    with back.running():
        back.catch_up()
        assert read(source, b"k") == {b"k1": b"1"}
    assert "may lack earlier commits" in messages


def test_an_export_has_what_a_restored_primary_has_committed_below_the_frontier(mirror, tmp_path):
    source, target, back = mirror.source, mirror.target, mirror.reversed()
    with mirror.following():
        tell_primary(mirror)
        write(source, {b"k/both": b"1"})
        start = source.timestamps(1)
        assert not ask(source, b"k/lost", prewrite(start, put(b"k/lost", b"1"), lock_ttl=600_000)).errors
        end = source.timestamps(1)
        source.save_image()
        assert not ask(source, b"k/lost", batch_rollback(start, b"k/lost")).HasField("error")
        wait_for("a later timestamp", lambda: source.timestamps(1) > end + (4000 << 18))
        mirror.catch_up()
    source.restore_image()
    assert mirror.only(target)("promote")["frontier"] > end
    source.restart()
    assert not ask(source, b"k/lost", commit(start, end, b"k/lost")).HasField("error")

    back("rewind", "--export", tmp_path / "lost")
    lines = [json.loads(line) for line in (tmp_path / "lost").read_text().splitlines()]
    assert [bytes.fromhex(line["key"]) for line in lines if line["type"] == "put"] == [b"k/lost"]


def test_a_primary_that_has_gone_back_does_not_overwrite_its_standby(mirror):
    source, target = mirror.source, mirror.target
    with mirror.following():
        source.save_image()
        write(source, {b"k": b"1"})
        for _ in range(3):
            tell_primary(mirror)
    source.restore_image()
    source.restart()
    with mirror.running():
        wait_for("the obstacle", lambda: "has gone back in time" in target.record()["obstacle"])
        assert "give them up with --discard" in mirror.error("rewind")
        assert read(target, b"k") == {b"k": b"1"}
        mirror("rewind", "--discard")
        mirror.catch_up()
        assert read(target, b"k") == {}


def test_only_the_newer_of_two_standbys_is_promoted(mirror):
    source, target = mirror.source, mirror.target
    with mirror.following():
        target.save_image()
        write(source, {b"k1": b"1"})
        mirror.catch_up()
        mirror("switch")
        write(target, {b"k2": b"1"})
        mirror.reversed().catch_up()
    target.restore_image()
    target.restart()
    assert f"promote --to {source.pd_address}" in mirror.error("promote", "--force")

    mirror.reversed()("promote")
    mirror("rewind")
    with mirror.running():
        mirror.catch_up()
        assert read(target, b"k") == {b"k1": b"1", b"k2": b"1"}
