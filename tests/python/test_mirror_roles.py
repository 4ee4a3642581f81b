"""A planned switch, a trial, and the end of a mirror."""

import re

from client.answers import is_empty
from client.backups import COMMAND_SECONDS, ask, read, write
from client.calls import commit, get, prewrite, put
from client.patience import wait_for
from client.protos import kv
from test_mirror_standby import refuses_writes
from test_range_deletes import delete_range


def roles(mirror):
    return [cluster["role"] for cluster in mirror("status")["clusters"]]


def test_a_switch_there_and_back_loses_nothing_and_can_be_repeated(mirror):
    expected = {}
    with mirror.following():
        for number, way in enumerate([mirror, mirror.reversed()] * 2):
            old, new = way.source, way.target
            way.catch_up()
            changes = {b"k/last": b"%d" % number, b"k/%d" % number: b"long" * 200}
            write(old, changes)
            expected.update(changes)
            newest = old.timestamps(1)

            switched = way("switch")
            assert switched["pause_seconds"] > 0 and new.timestamps(1) > switched["frontier"] > newest
            assert read(new, b"k") == expected and refuses_writes(old)

            repeated = way("switch")
            assert (repeated["frontier"], repeated["pause_seconds"]) == (switched["frontier"], None)
        write(mirror.source, {b"k/last": b"home"})
        mirror.catch_up()
        assert roles(mirror) == ["primary", "standby"]
        assert read(mirror.target, b"k") == {**expected, b"k/last": b"home"}
        assert mirror("verify")["differing"] == 0


def test_a_switch_finishes_the_transactions_of_vanished_clients(mirror):
    source = mirror.source
    with mirror.following():
        decided, undecided = source.timestamps(1), source.timestamps(1)
        assert is_empty(ask(source, b"k1", prewrite(decided, put(b"k1"), put(b"k2"))))
        assert not ask(source, b"k1", commit(decided, source.timestamps(1), b"k1")).HasField("error")
        assert is_empty(ask(source, b"k3", prewrite(undecided, put(b"k3"), lock_ttl=600_000)))
        mirror("switch", "--timeout", "60s")
        assert read(mirror.target, b"k") == {b"k1": b"v", b"k2": b"v"}
        assert ask(source, b"k3", commit(undecided, undecided + 1, b"k3")).HasField("error")


def test_a_commit_that_is_repeated_after_a_switch_succeeds(mirror):
    source = mirror.source
    with mirror.following():
        start = source.timestamps(1)
        assert is_empty(ask(source, b"k", prewrite(start, put(b"k"))))
        request = commit(start, source.timestamps(1), b"k")
        assert not ask(source, b"k", request).HasField("error")
        mirror("switch")
        mirror.reversed().catch_up()
        assert not ask(source, b"k", request).HasField("error")
        assert ask(source, b"other", prewrite(start, put(b"other"))).errors


def test_a_switch_finishes_an_async_commit_whose_primary_key_is_only_locked(mirror):
    source = mirror.source
    with mirror.following():
        start, mutations = source.timestamps(1), [kv.Mutation(op=kv.Lock, key=b"k1"), put(b"k2")]
        response = ask(source, b"k1", prewrite(start, *mutations, use_async_commit=True, secondaries=[b"k2"]))
        assert response.min_commit_ts
        assert not ask(source, b"k2", commit(start, response.min_commit_ts, b"k2")).HasField("error")
        mirror("switch")
        mirror.reversed().catch_up()
        assert not ask(source, b"k1", commit(start, response.min_commit_ts, b"k1")).HasField("error")


def test_a_switch_to_a_standby_that_cannot_serve_fences_nothing(mirror):
    target = mirror.target
    with mirror.following():
        generation, config = mirror.source.record()["generation"], target.root / "node.toml"
        target.node_server.kill()
        config.write_text(config.read_text().replace("space = 0", 'space = "1GiB"\nraftstore.capacity = "1GiB"'))
        target.start_node().ready()
        wait_for("a full disk", lambda: "full" in target.ctl.run("health").stdout)
        assert "cannot take over" in mirror.error("switch", "--timeout", "60s")
    assert mirror.source.record()["generation"] == generation
    write(mirror.source, {b"k": b"v"})


def test_a_switch_without_a_running_mirror_leaves_the_primary_open(mirror):
    with mirror.following():
        pass
    # Which check ends it depends on the lag by then.
    assert re.search("s behind|was abandoned", mirror.error("switch", "--timeout", "1s"))
    write(mirror.source, {b"k": b"v"})
    assert roles(mirror) == ["primary", "standby"] and refuses_writes(mirror.target)


def test_a_rewind_removes_all_that_a_trial_has_done(mirror):
    source, target = mirror.source, mirror.target
    data = {b"k/changed": b"1", b"k/deleted": b"1", b"k/range/1": b"1"}
    write(source, data)
    with mirror.following():
        frontiers = [mirror("promote", "--trial")["frontier"] for _ in range(2)]
        assert frontiers[0] == frontiers[1] > 0 and mirror("status")["state"] == "trial"
        write(source, {b"k/meanwhile": b"1"})
        assert read(target, b"k") == data

        write(target, {b"k/changed": b"trial" * 100, b"k/deleted": None, b"k/new": b"trial"})
        delete_range(target, b"k/range/", b"k/range0")
        assert read(target, b"k") == {b"k/changed": b"trial" * 100, b"k/new": b"trial"}
        assert is_empty(ask(target, b"k/locked", prewrite(target.timestamps(1), put(b"k/locked"), lock_ttl=600_000)))
        assert "is in a trial" in mirror.error("switch")

        assert [mirror("rewind")["rewound"] for _ in range(2)] == [True, False]
        assert refuses_writes(target)
        mirror.catch_up()
        assert read(target, b"k") == read(source, b"k") == {**data, b"k/meanwhile": b"1"}
        assert target.ctl.json("locks") == source.ctl.json("locks")
        assert mirror("verify")["differing"] == 0


def test_a_transaction_of_a_trial_cannot_go_on_after_a_rewind_and_a_switch(mirror):
    target = mirror.target
    write(mirror.source, {b"k": b"real"})
    with mirror.following():
        mirror("promote", "--trial")
        write(target, {b"k": b"trial"})
        start = target.timestamps(1)
        assert ask(target, b"k", get(b"k", start)).value == b"trial"

        mirror("rewind")
        mirror.catch_up()
        mirror("switch", "--timeout", "60s")
        assert "has not copied the data" in ask(target, b"k", get(b"k", start)).error.abort
        for key in b"k", b"k/new":
            assert ask(target, key, prewrite(start, put(key, b"from the trial"))).errors
        write(target, {b"k/later": b"v"})
        assert read(target, b"k") == {b"k": b"real", b"k/later": b"v"}


def test_a_switch_right_after_a_rewind_does_not_repeat_a_range_delete_of_the_trial(mirror):
    source, target = mirror.source, mirror.target
    data = {b"k/range/1": b"1", b"k/range/2": b"2"}
    write(source, data)
    with mirror.following():
        mirror("promote", "--trial")
        # Each start of PD skips the timestamps that it had reserved, which puts the trial seconds ahead of the primary.
        for _ in range(2):
            target.pd_server.kill()
            target.start_pd()
            target.reconnect()
            target.timestamps(1)
        delete_range(target, b"k/range/", b"k/range0")
        assert read(target, b"k") == {}
        deleted_by = target.timestamps(1)

        # A switch below the delete's timestamp would make the feed back repeat it.
        mirror("rewind")
        wait_for("a complete copy", lambda: target.record()["frontier"])
        mirror("switch", "--timeout", "60s")
        wait_for("the timestamps to pass the trial's", lambda: target.timestamps(1) > deleted_by)
        write(target, {b"k/later": b"v"})
        mirror.reversed().catch_up()
        assert read(source, b"k") == read(target, b"k") == {**data, b"k/later": b"v"}
        assert mirror("verify")["differing"] == 0


def test_a_stop_opens_both_clusters_and_ends_the_process(mirror):
    sites = mirror.source, mirror.target
    write(mirror.source, {b"k": b"shared"})
    with mirror.following() as run:
        assert [cluster["pd"] for cluster in mirror("stop")["clusters"]] == [site.pd_address for site in sites[::-1]]
        assert run.wait(COMMAND_SECONDS) == 0
    mirror("stop")
    assert mirror("status")["state"] == "absent"
    for site in sites:
        write(site, {b"k/own": site.pd_address.encode()})
        assert read(site, b"k") == {b"k": b"shared", b"k/own": site.pd_address.encode()}
        assert not site.holds_gc() and "mirror" not in site.ctl("health")


def test_a_stop_of_one_cluster_leaves_the_other_its_role(mirror):
    source, target = mirror.source, mirror.target
    with mirror.following():
        pass
    mirror.only(source)("stop")
    assert (mirror("status")["state"], roles(mirror)) == ("one-sided", ["independent", "standby"])
    assert not source.holds_gc() and refuses_writes(target)

    source.node_server.kill()
    assert "name only that one" in mirror.error("stop", "--retry-timeout", "1s")
    assert refuses_writes(target)
    mirror.only(target)("stop")
    write(target, {b"k": b"v"})
    assert read(target, b"k") == {b"k": b"v"}
