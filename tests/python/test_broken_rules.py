"""No request of a careless client tears or hides a commit, and no write is acknowledged and then dropped."""

from collections.abc import Iterator

import pytest
from client.answers import abort_of, is_empty, lock_of, one_error, records
from client.calls import MAX, batch_rollback, check_status, cleanup, commit, get, prewrite, put, resolve
from client.cluster import Cluster
from client.codec import compose
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv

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


def test_a_timestamp_that_is_left_out_is_named(client, key):
    for request in prewrite(0, put(key), try_one_pc=True), calls.pessimistic_lock(0, 5, key):
        abort_of(client.ask(request), "start_version is 0")
    abort_of(client.ask(calls.flush(0, 1, put(key))), "start_ts is 0")
    for request in get(key, 0), calls.batch_get([key], 0), calls.scan(key, b"", 0):
        assert "version is 0" in str(client.ask(request))
    assert (lock_of(client, key), records(client, key)) == (None, [])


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
        answer = client.ask(prewrite(cluster.timestamps(1), put(key), **{mode: True}))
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
    assert "no region is in the flashback" in ctl.error("flashback", "end", str(start + 1))
    assert ctl.json("flashback", "end", str(start)) == {"opened_regions": 2}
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
