"""No request of a careless client tears or hides a commit, and no write is acknowledged and then dropped."""

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from client.answers import abort_of, is_empty, lock_of, one_error, records
from client.calls import MAX, batch_rollback, check_status, cleanup, commit, get, prewrite, put, resolve
from client.cluster import Cluster
from client.codec import compose
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv
from test_cluster_facts import Site

from client import calls

ROLLBACKS = {
    "batch_rollback": batch_rollback,
    "cleanup": cleanup,
    "resolve_key": lambda start, key: resolve(start, 0, key),
    "resolve_region": lambda start, _: resolve(start, 0),
    "check_status": lambda start, key: check_status(start, key, current=MAX, force_sync_commit=True),
}


@pytest.fixture(scope="module")
def cluster(start) -> Iterator[Cluster]:
    """These tests raise `max_ts`, so they have a cluster of their own."""
    with start("broken-rules", cores=1) as cluster:
        yield cluster


class Transfer:
    """A transaction that has prewritten a key in each of two regions."""

    def __init__(self, cluster: Cluster, key: bytes, **fields):
        self.cluster, self.keys, self.start = cluster, [key + b"a", key + b"z"], cluster.timestamps(1)
        cluster.split(key, key, key + b"m", key + b"~")
        answers = [
            self.ask(each, prewrite(self.start, put(each), primary=self.keys[0], **fields)) for each in self.keys
        ]
        assert not any(answer.errors for answer in answers)
        self.commit_ts = max(answer.min_commit_ts for answer in answers)

    def ask(self, key: bytes, request):
        return self.cluster.client(key).ask(request)

    def commit_primary(self) -> None:
        self.commit_ts = self.cluster.timestamps(1)
        assert not self.ask(self.keys[0], commit(self.start, self.commit_ts, self.keys[0])).HasField("error")

    def outcomes(self) -> list:
        """The transaction's record on each key, once a resolver has been there."""
        Ctl(self.cluster.pd_address).run("gc", "resolve", str(self.start))
        found = [records(self.cluster.client(key), key) for key in self.keys]
        return [(kind, commit_ts) for each in found for kind, start, commit_ts in each if start == self.start]


def committed_transfer(cluster: Cluster, key: bytes, is_async: bool) -> Transfer:
    transfer = Transfer(cluster, key, use_async_commit=is_async, secondaries=[key + b"z"])
    if not is_async:
        transfer.commit_primary()
    assert transfer.commit_ts
    return transfer


@pytest.mark.parametrize("name", ROLLBACKS)
@pytest.mark.parametrize(("is_async", "victim"), [(False, 1), (True, 0), (True, 1)])
def test_no_rollback_undoes_a_commit(cluster, key, name, is_async, victim):
    transfer = committed_transfer(cluster, key, is_async)
    transfer.ask(transfer.keys[victim], ROLLBACKS[name](transfer.start, transfer.keys[victim]))
    assert transfer.outcomes() == [(kv.Put, transfer.commit_ts)] * 2


def test_the_rollback_of_a_secondary_aborts_its_transaction(cluster, key):
    transfer = Transfer(cluster, key)
    primary, secondary = transfer.keys
    assert is_empty(transfer.ask(secondary, batch_rollback(transfer.start, secondary)))
    assert (
        "TxnLockNotFound"
        in transfer.ask(primary, commit(transfer.start, cluster.timestamps(1), primary)).error.retryable
    )


def test_a_node_asks_primaries_after_all_of_its_configured_pd_members_are_gone(tmp_path, key):
    with ExitStack() as stack:
        site = Site(stack, tmp_path)
        node = site.node("a").ready()
        new = site.member("new", "", f"--join={site.address}").ready()
        wait_for("the transfer", lambda: site.ctl.run("member", "leader", "transfer", "new").returncode == 0)
        ctl = Ctl(new["address"])
        wait_for("the removal", lambda: ctl.run("member", "delete", "name", "pd").returncode == 0)
        # The removed member redirects for as long as it runs.
        wait_for("a heartbeat", lambda: "?" not in ctl("store"))
        site.running["pd"].kill()
        about = {"pd": new["address"], "pd_pid": new["pid"], "nodes": [node]}
        transfer = Transfer(stack.enter_context(closing(Cluster(about))), key)
        rollback = batch_rollback(transfer.start, transfer.keys[1])
        wait_for("the rollback", lambda: is_empty(transfer.ask(transfer.keys[1], rollback)))


def test_a_resolver_commits_only_as_the_primary_has(cluster, key):
    transfer = committed_transfer(cluster, key, is_async=False)
    abort_of(transfer.ask(transfer.keys[1], resolve(transfer.start, cluster.timestamps(1))), "Committed")
    assert transfer.outcomes() == [(kv.Put, transfer.commit_ts)] * 2
    running = Transfer(cluster, key + b"~2")
    abort_of(running.ask(running.keys[1], resolve(running.start, cluster.timestamps(1))), "rolled back")


def test_a_secondary_is_not_pushed_above_its_commit(cluster, key):
    transfer = Transfer(cluster, key, min_commit_ts=cluster.timestamps(1))
    transfer.commit_primary()
    secondary = transfer.keys[1]
    answer = transfer.ask(secondary, check_status(transfer.start, secondary, caller=cluster.timestamps(1)))
    assert one_error(answer).HasField("primary_mismatch")
    assert transfer.outcomes() == [(kv.Put, transfer.commit_ts)] * 2


@pytest.mark.parametrize("is_async", [False, True])
def test_a_flashback_keeps_a_commit_whose_locks_are_left(cluster, key, is_async):
    transfer = committed_transfer(cluster, key, is_async)
    version, start = cluster.timestamps(1), cluster.timestamps(1)
    for each in transfer.keys:
        assert is_empty(transfer.ask(each, calls.prepare_flashback(version, start)))
    commit_ts = cluster.timestamps(1)
    for each in transfer.keys:
        assert is_empty(transfer.ask(each, calls.flashback(version, start, commit_ts)))
        assert transfer.ask(each, get(each, commit_ts)).value == b"v"


def test_a_timestamp_that_is_left_out_is_named(cluster, client, key):
    for request in prewrite(0, put(key), try_one_pc=True), calls.pessimistic_lock(0, 5, key):
        abort_of(client.ask(request), "start_version is 0")
    abort_of(client.ask(calls.flush(0, 1, put(key))), "start_ts is 0")
    for request in get(key, 0), calls.batch_get([key], 0), calls.scan(key, b"", 0):
        assert "version is 0" in str(client.ask(request))
    unix_ms, now = 1_800_000_000_000, cluster.timestamps(1)
    for request in get(key, unix_ms), prewrite(unix_ms, put(key)):
        assert f"is {unix_ms}; set it to a timestamp from PD" in str(client.ask(request))
    for request in calls.prepare_flashback(0, now), calls.flashback(0, now, now + 1):
        assert "version is 0" in client.ask(request).error
    abort_of(client.ask(prewrite(now, put(key), primary=b"")), "primary_lock is empty")
    abort_of(client.ask(commit(now, now + 1)), "keys is empty")
    assert (lock_of(client, key), records(client, key)) == (None, [])


def test_a_forced_status_check_does_not_push_an_async_commit(cluster, key):
    transfer = committed_transfer(cluster, key, is_async=True)
    primary, now = transfer.keys[0], cluster.timestamps(2)
    transfer.ask(primary, check_status(transfer.start, primary, caller=now, current=now, force_sync_commit=True))
    assert not transfer.ask(primary, commit(transfer.start, transfer.commit_ts, primary)).HasField("error")


def test_a_commit_agrees_with_the_records_of_its_region(cluster, key):
    client, (primary, secondary) = cluster.client(key), (key + b"a", key + b"b")
    start = cluster.timestamps(1)
    assert is_empty(client.ask(prewrite(start, put(primary), put(secondary))))
    commit_ts = cluster.timestamps(1)
    abort_of(client.ask(commit(start, commit_ts, secondary)), "is not committed")
    assert client.ask(commit(start, commit_ts, primary)).commit_version == commit_ts
    for each in primary, secondary:
        abort_of(client.ask(commit(start, cluster.timestamps(1), each)), f"committed at {commit_ts}")
        assert client.ask(commit(start, commit_ts, each)).commit_version == commit_ts


def test_a_lock_belongs_to_one_primary_and_one_kind_of_transaction(cluster, key):
    client, start, flushed = cluster.client(key), cluster.timestamps(1), key + b"f"
    assert is_empty(client.ask(prewrite(start, put(key))))
    assert is_empty(client.ask(calls.flush(start, 1, put(flushed))))
    for request in (
        prewrite(start, put(key), primary=key + b"other"),
        calls.flush(start, 1, put(key, b"other")),
        calls.flush(start, 1, put(flushed, b"other")),
        prewrite(start, put(flushed, b"other")),
    ):
        abort_of(client.ask(request), "take a new timestamp")


def test_a_for_update_ts_without_a_lock_excuses_no_conflict(cluster, key):
    client, start = cluster.client(key), cluster.timestamps(1)
    assert client.ask(prewrite(cluster.timestamps(1), put(key, b"other"), try_one_pc=True)).one_pc_commit_ts
    assert one_error(client.ask(prewrite(start, put(key), for_update_ts=start))).HasField("conflict")


@pytest.mark.parametrize("fields", [{}, {"try_one_pc": True}, {"try_one_pc": True, "skip_constraint_check": True}])
@pytest.mark.parametrize("value", [b"short", b"long" * 5000], ids=len)
def test_two_transactions_cannot_share_a_start_timestamp(cluster, client, key, fields, value):
    start = cluster.timestamps(1)
    first = prewrite(start, put(key, value), **fields)
    answer = client.ask(first)
    assert not answer.errors
    abort_of(client.ask(prewrite(start, put(key, value + b"2"), **fields)), "take a new timestamp")
    abort_of(client.ask(prewrite(start, calls.delete(key), **fields)), "take a new timestamp")
    assert client.ask(first) == answer


def test_a_pessimistic_commit_cannot_replace_the_version_that_it_has_read(cluster, client, key):
    start = cluster.timestamps(1)
    other = client.ask(prewrite(cluster.timestamps(1), put(key, b"other"), try_one_pc=True)).one_pc_commit_ts
    for_update = cluster.timestamps(1)
    assert not client.ask(calls.pessimistic_lock(start, for_update, key)).errors
    assert is_empty(client.ask(calls.pessimistic_prewrite(start, for_update, put(key))))
    assert client.ask(commit(start, other, key)).error.commit_ts_expired.min_commit_ts == for_update + 1


@pytest.mark.parametrize("lead_ms", [300, 20_000])
@pytest.mark.parametrize("mode", ["try_one_pc", "use_async_commit"])
def test_no_commit_is_acknowledged_ahead_of_the_placement_driver(start, key, lead_ms, mode):
    with start(f"ahead-{lead_ms}-{mode}", cores=1) as cluster:
        client = cluster.client(key)
        assert not client.ask(get(key, cluster.timestamps(1) + compose(lead_ms))).HasField("region_error")
        begin = cluster.timestamps(1)
        if lead_ms > 500 and mode == "use_async_commit":
            # client-rust would take a fallback for a commit.
            assert client.ask(prewrite(begin, put(key), use_async_commit=True)).region_error.HasField("server_is_busy")
        answer = client.ask(prewrite(begin, put(key), max_commit_ts=begin + compose(50_000), **{mode: True}))
        assert not answer.errors and not answer.HasField("region_error")
        assert max(answer.one_pc_commit_ts, answer.min_commit_ts) <= cluster.timestamps(1)


def abandoned_flashback(cluster: Cluster, key: bytes, closed: slice) -> tuple[list[bytes], int, int]:
    """Two keys in two regions, changed after the version. Returns them, the version and the flashback's start."""
    transfer = committed_transfer(cluster, key, is_async=False)
    transfer.outcomes()
    version = cluster.timestamps(1)
    for each in transfer.keys:
        assert transfer.ask(each, prewrite(cluster.timestamps(1), put(each, b"new"), try_one_pc=True)).one_pc_commit_ts
    start = cluster.timestamps(1)
    for each in transfer.keys[closed]:
        assert is_empty(transfer.ask(each, calls.prepare_flashback(version, start)))
        wait_for("a report", lambda each=each: cluster.place(each).region.is_in_flashback)
    return transfer.keys, version, start


def values(cluster: Cluster, keys: list[bytes]) -> list[bytes]:
    return [cluster.client(key).ask(get(key, cluster.timestamps(1))).value for key in keys]


def test_ctl_ends_an_abandoned_flashback(cluster, key):
    keys, _, start = abandoned_flashback(cluster, key, slice(2))
    ctl = Ctl(cluster.pd_address)
    assert {each["start_ts"]: len(each["regions"]) for each in ctl.json("flashback")}[str(start)] == 2
    assert "no region is in the flashback" in ctl.error("flashback", "end", str(start + 1), "--accept-partial-restore")
    assert ctl.json("flashback", "end", str(start), "--accept-partial-restore") == {"opened_regions": 2}
    assert values(cluster, keys) == [b"new", b"new"]


@pytest.mark.parametrize(("action", "second"), [(None, b"v"), ("keep", b"new"), ("restore", b"v")])
def test_ctl_finishes_an_abandoned_flashback(cluster, key, action, second):
    keys, version, start = abandoned_flashback(cluster, key, slice(1 if action else 2))
    ctl, flags = Ctl(cluster.pd_address), ["--open-regions", action] if action else []
    command = ["flashback", "finish", str(start), key.decode(), key.decode() + "~", "--to", str(version)]
    if action:
        assert "open regions in the range: 1" in ctl.error(*command)
    ctl(*command, *flags)
    assert values(cluster, keys) == [b"v", second]
