"""The primary is lost, the standby is promoted, and the former primary returns."""

import json
import shutil
import socket
from contextlib import ExitStack, suppress

from client.backups import COMMAND_SECONDS, ask, read, write
from client.calls import prewrite, put
from client.mirrors import RECORD_KEY, Commands, Mirror, Site
from client.patience import wait_for
from test_mirror_standby import refuses_writes
from test_range_deletes import delete_range

MIRRORED = {b"k/changed": b"1", b"k/deleted": b"1", b"k/range/1": b"1"}
LOST = {b"k/changed": b"lost" * 100, b"k/deleted": None, b"k/new": b"lost"}


def fall_behind(mirror):
    """Leaves the primary with writes that the standby lacks."""
    write(mirror.source, MIRRORED)
    with mirror.following():
        pass
    write(mirror.source, LOST)
    delete_range(mirror.source, b"k/range/", b"k/range0")


def assert_mirrors_back(back):
    with back.running():
        write(back.source, {b"k/after": b"1"})
        back.catch_up()
        assert read(back.target, b"k") == read(back.source, b"k") == {**MIRRORED, b"k/after": b"1"}
        assert refuses_writes(back.target) and back("verify")["differing"] == 0


def test_the_lost_writes_of_a_killed_primary_are_exported(mirror, tmp_path):
    source, target, back = mirror.source, mirror.target, mirror.reversed()
    fall_behind(mirror)
    source.kill()
    status = mirror.failed_result("status", "--retry-timeout", "1s")
    assert source.pd_address in status["messages"] and status["state"] is None
    assert [(cluster["pd"], cluster["role"]) for cluster in status["clusters"]] == [(target.pd_address, "standby")]
    assert status["lag_seconds"] > 0 and status["running"] is False

    assert [mirror.only(target)("promote")["frontier"] for _ in range(2)] == [status["frontier"]] * 2
    assert read(target, b"k") == MIRRORED

    source.restart()
    assert mirror("status")["state"] == "diverged"
    with mirror.running():
        for site in source, target:
            wait_for("the obstacle", lambda site=site: "is its former primary" in site.record()["obstacle"])
    assert "accepts no writes" in ask(source, b"k", prewrite(source.timestamps(1), put(b"k"))).errors[0].abort
    assert "--export FILE" in back.error("rewind")
    taken, file = tmp_path / "taken", tmp_path / "lost.jsonl"
    taken.write_text("other writes")
    assert "exists; name a new file" in back.error("rewind", "--export", taken)
    assert source.record()["role"] == "fenced"
    assert taken.read_text() == "other writes" and read(source, b"k")[b"k/new"] == b"lost"

    result = back("rewind", "--export", file)
    saved = file.read_text()
    lines = [json.loads(line) for line in saved.splitlines()]
    assert (result["frontier"], result["exported"]) == (status["frontier"], len(lines))
    assert [
        (line["type"], *(bytes.fromhex(line.get(name, "")) for name in ("key", "value", "end"))) for line in lines
    ] == [
        ("put", b"k/changed", b"lost" * 100, b""),
        ("delete", b"k/deleted", b"", b""),
        ("put", b"k/new", b"lost", b""),
        ("delete-range", b"k/range/", b"", b"k/range0"),
    ]
    assert all(line["commit_ts"] > status["frontier"] for line in lines)
    assert file.stat().st_mode & 0o777 == 0o600 and list(tmp_path.glob("*.partial")) == []

    assert not back("rewind", "--export", file)["rewound"] and file.read_text() == saved
    assert_mirrors_back(back)


def test_a_living_primary_is_replaced_only_by_force(mirror):
    back = mirror.reversed()
    fall_behind(mirror)
    for commands in mirror, mirror.only(mirror.target):
        assert "still responds" in commands.error("promote")
    assert "is the primary; name the standby" in back.error("promote")
    assert refuses_writes(mirror.target)

    assert "is fenced, and accepts no more writes" in mirror("promote", "--force")["messages"]
    # The wrong direction would give up the writes of the new primary.
    assert "was promoted" in mirror.error("rewind", "--discard")
    assert "was promoted" in back.error("promote", "--force")
    result = back("rewind", "--discard")
    assert result["rewound"] and result["removed"] >= len(LOST) and result["exported"] is None
    assert_mirrors_back(back)


def test_keys_that_only_a_trial_has_deleted_are_exported(mirror, tmp_path):
    source, target, file = mirror.source, mirror.target, tmp_path / "lost.jsonl"
    write(source, MIRRORED)
    with mirror.following():
        pass
    mirror("promote", "--trial")
    delete_range(target, b"k/range/", b"k/range0")
    source.kill()
    assert "give them up with --discard" in mirror.only(target).error("promote")
    assert target.record()["role"] == "trial"
    assert "cannot be taken back to its frontier" in mirror.only(target).error("promote", "--discard")
    for _ in range(2):
        promoted = mirror.only(target)("promote", "--discard", "--force")
        assert promoted["changed_ranges"] == [[b"k/range/".hex(), b"k/range0".hex()]]

    source.restart()
    mirror.reversed()("rewind", "--export", file)
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert [(line["type"], line["key"], line["value"]) for line in lines] == [("put", b"k/range/1".hex(), b"1".hex())]


def test_a_failed_promotion_waits_until_it_is_cancelled(mirror):
    target = mirror.target
    with mirror.following():
        pass
    record = target.record()
    record.update(role="rewinding", next_role="primary", generation=record["generation"] + 1)
    target.etcd_put(RECORD_KEY, json.dumps({"format": 1, "record": record}).encode())
    write(mirror.source, {b"k": b"later"})
    with mirror.running():
        wait_for("the advice", lambda: "cancel it with" in mirror.log.read_text())
        assert mirror("status")["state"] == "promoting" and refuses_writes(target)
        assert mirror("rewind")["rewound"]
        mirror.catch_up()
        assert read(target, b"k") == {b"k": b"later"}


def test_an_interrupted_trial_does_not_become_a_promotion(mirror):
    with mirror.following():
        pass
    record = mirror.target.record()
    record.update(role="rewinding", next_role="trial", generation=record["generation"] + 1)
    mirror.target.etcd_put(RECORD_KEY, json.dumps({"format": 1, "record": record}).encode())
    assert "promote --trial" in mirror("status")["summary"]
    assert "still responds" in mirror.error("promote")
    mirror("promote", "--trial")
    assert mirror("status")["state"] == "trial"


def test_a_cluster_that_is_rewinding_with_keys_to_copy_is_not_promoted(mirror):
    with mirror.following():
        pass
    record = mirror.target.record()
    record.update(role="rewinding", next_role="standby", pending=[["", ""]], generation=record["generation"] + 1)
    mirror.target.etcd_put(RECORD_KEY, json.dumps({"format": 1, "record": record}).encode())
    mirror.source.kill()
    assert "has no complete copy" in mirror.only(mirror.target).error("promote", "--force")
    assert mirror.target.record()["next_role"] == "standby"


def test_a_switch_with_swapped_addresses_fails(mirror):
    with mirror.following():
        assert "has always been the primary" in mirror.reversed().error("switch")


def test_run_ends_with_the_mirror_although_the_standby_is_gone(mirror):
    mirror("start")
    with mirror.running("--retry-timeout", "1s") as run:
        mirror.catch_up()
        mirror.target.kill()
        mirror.only(mirror.source)("stop")
        assert run.wait(COMMAND_SECONDS) == 0


def test_a_primary_that_listens_in_silence_is_replaced_only_by_force(mirror):
    with mirror.following():
        pass
    mirror.source.kill()
    host, port = mirror.source.pd_address.split(":")

    def listen():
        # The kernel closes the sockets of a killed process's ring a moment later.
        with suppress(OSError):
            return socket.create_server((host, int(port)))

    with wait_for("the port", listen):
        assert "accepts connections, but has not told its role" in mirror.only(mirror.target).error("promote")
    assert refuses_writes(mirror.target)
    assert f"does not respond at {mirror.source.pd_address}" in mirror.only(mirror.target)("promote")["messages"]


def test_a_primary_whose_pd_is_being_rebuilt_is_replaced_only_by_force(mirror):
    source = mirror.source
    with mirror.following():
        pass
    source.kill()
    shutil.rmtree(source.root / "pd")
    source.start_pd()
    source.ctl("recover-pd", "--data-dir", str(source.root / "node"), "--apply")
    assert "still responds" in mirror.error("promote")


def test_run_records_the_present_addresses(mirror):
    with mirror.following():
        pass
    source, target = (site.pd_address.replace("127.0.0.1", "localhost") for site in (mirror.source, mirror.target))
    with Commands(mirror.log, ["--from", source, "--to", target]).running():
        for site, peer in (mirror.source, target), (mirror.target, source):
            wait_for("the address", lambda site=site, peer=peer: site.record()["peer"]["endpoints"] == peer)


def test_a_former_primary_that_returns_late_does_not_end_the_next_mirror(mirror, tmp_path):
    source, target = mirror.source, mirror.target
    with mirror.following():
        pass
    source.kill()
    mirror.only(target)("promote")
    with ExitStack() as stack:
        onward = Mirror(target, Site(stack, tmp_path, "c"))
        assert "lost writes cannot be exported" in onward.error("start")
        mirror.only(target)("stop")
        onward("start")
        source.restart()
        for commands in mirror, mirror.reversed():
            assert commands("status")["summary"].endswith(f"`basalt mirror stop --to {source.pd_address}`")


def test_a_primary_whose_standby_has_joined_another_mirror_is_not_called_former(mirror, tmp_path):
    with mirror.following():
        pass
    mirror.only(mirror.target)("stop")
    with ExitStack() as stack:
        Mirror(mirror.target, Site(stack, tmp_path, "c"))("start")
        status = mirror("status")
    assert status["summary"].startswith(f"{mirror.source.pd_address} still takes {mirror.target.pd_address} for its")
    assert status["state"] == "foreign" and status.keys().isdisjoint(["frontier", "lag_seconds", "running"])
