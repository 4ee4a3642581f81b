"""KvPrepareFlashbackToVersion and KvFlashbackToVersion: a region becomes again what it was at an earlier timestamp."""

import os
import signal
from contextlib import nullcontext, suppress

import pytest

from client.answers import abort_of, committed, is_empty, one_error, only, pairs, records, region_error, stored
from client.batch import ask_in_batch
from client.calls import (
    MAX,
    commit,
    delete,
    flashback,
    get,
    pessimistic_lock,
    prepare_flashback,
    prewrite,
    put,
    scan,
    scan_lock,
)
from client.every import requests
from client.patience import wait_for
from client.protos import errorpb, kv

PREPARE = prepare_flashback(20, 90)
FLASH_BACK = flashback(20, 90, 100)
ALL = {"start": b"", "end": b""}


def in_flashback(client, answer, start=90) -> bool:
    """Whether an answer says that the region is in a flashback, and nothing else."""
    told = region_error(answer, "FlashbackInProgress").FlashbackInProgress
    return told == errorpb.FlashbackInProgress(region_id=client.context.region_id, flashback_start_ts=start)


def write_history(client, key) -> None:
    """What the region is at 20 and what it is at 31 differ in all ways."""
    committed(client, 10, 11, {key + b"changed": b"old", key + b"removed": b"long" * 100, key + b"same": b"same"})
    committed(client, 30, 31, {key + b"changed": b"new", key + b"later": b"later"})
    assert is_empty(client.ask(prewrite(30, delete(key + b"removed"))))
    client.ask(commit(30, 31, key + b"removed"))


def then(key) -> list:
    return pairs({key + b"changed": b"old", key + b"removed": b"long" * 100, key + b"same": b"same"})


def test_a_region_becomes_what_it_was(own_region, key):
    client = own_region
    write_history(client, key)
    before = client.ask(scan(**ALL, version=99))
    assert client.ask(PREPARE) == kv.PrepareFlashbackToVersionResponse()
    assert client.ask(FLASH_BACK) == kv.FlashbackToVersionResponse()
    assert client.ask(scan(**ALL, version=100)) == kv.ScanResponse(pairs=then(key))
    assert client.ask(scan(**ALL, version=99)) == before
    assert records(client, key + b"changed") == [(kv.Put, 90, 100), (kv.Put, 30, 31), (kv.Put, 10, 11)]
    assert records(client, key + b"later") == [(kv.Del, 90, 100), (kv.Put, 30, 31)]
    assert records(client, key + b"same") == [(kv.Put, 10, 11)]
    assert [value.start_ts for value in stored(client, key + b"removed").values] == [90, 10]


def test_between_the_calls_only_reads_of_before_are_served(own_region, key):
    client = own_region
    write_history(client, key)
    assert is_empty(client.ask(PREPARE))
    for name, request in requests(key + b"changed", version=95).items():
        assert in_flashback(client, client.ask(request)), name
    for request in (
        get(key + b"changed", 90),
        get(key + b"changed", MAX),
        scan_lock(MAX),
        kv.RawGetRequest(key=key),
        kv.RawPutRequest(key=key, value=b"v"),
    ):
        assert in_flashback(client, client.ask(request)), request
    assert client.ask(get(key + b"changed", 89)) == kv.GetResponse(value=b"new")
    assert client.ask(scan(**ALL, version=20)) == kv.ScanResponse(pairs=then(key))
    assert is_empty(client.ask(FLASH_BACK))
    assert is_empty(client.ask(prewrite(110, put(key + b"changed"))))


def test_the_placement_driver_knows(cluster, own_region, key):
    region = cluster.place(key).region
    assert is_empty(own_region.ask(PREPARE))
    wait_for("a report", lambda: cluster.place(key).region.is_in_flashback)
    told = cluster.place(key).region
    assert (told.flashback_start_ts, told.region_epoch) == (90, region.region_epoch)
    assert is_empty(own_region.ask(FLASH_BACK))
    wait_for("a report", lambda: cluster.place(key).region == region)


def test_transactions_from_before_are_rolled_back(own_region, key):
    client = own_region
    a, b, c = key + b"a", key + b"b", key + b"c"
    assert is_empty(client.ask(prewrite(30, put(a, b"long" * 100))))
    # Its lock is in the leader's memory.
    assert is_empty(client.ask(pessimistic_lock(31, 31, b)))
    # Its secondary is missing, so it has not committed.
    assert client.ask(prewrite(32, put(c), use_async_commit=True, secondaries=[key + b"d"])).min_commit_ts > 32
    assert is_empty(client.ask(PREPARE))
    assert is_empty(client.ask(FLASH_BACK))
    assert client.ask(scan_lock(MAX)) == kv.ScanLockResponse()
    for start, one in ((30, a), (31, b), (32, c)):
        assert records(client, one) == [(kv.Rollback, start, start)]
        assert not stored(client, one).values
    assert "TxnLockNotFound" in only(one_error(client.ask(commit(30, 101, a))), "retryable")
    abort_of(client.ask(pessimistic_lock(31, 101, b)), "PessimisticLockRolledBack")


def test_calls_may_come_again(own_region, key):
    client = own_region
    write_history(client, key)
    for _ in range(2):
        assert is_empty(client.ask(PREPARE))
    for _ in range(2):
        assert is_empty(client.ask(FLASH_BACK))
    committed(client, 110, 111, {key + b"changed": b"newest", key + b"first": b"newest"})
    assert is_empty(client.ask(FLASH_BACK))
    assert client.ask(get(key + b"changed", 111)) == kv.GetResponse(value=b"newest")


def test_a_preparation_that_comes_after_the_end_closes_nothing(own_region, key):
    assert is_empty(own_region.ask(PREPARE))
    assert is_empty(own_region.ask(FLASH_BACK))
    region_error(own_region.ask(PREPARE), "stale_command")
    assert own_region.ask(get(key, 100)) == kv.GetResponse(not_found=True)


def test_a_region_that_was_not_prepared_stays_as_it_is(own_region, key):
    client = own_region
    # Nothing is to be done.
    assert is_empty(client.ask(FLASH_BACK))
    write_history(client, key)
    error = region_error(client.ask(FLASH_BACK), "FlashbackNotPrepared")
    assert error.FlashbackNotPrepared == errorpb.FlashbackNotPrepared(region_id=client.context.region_id)
    assert client.ask(get(key + b"later", 100)) == kv.GetResponse(value=b"later")


def test_a_flashback_that_was_given_up_makes_way(own_region, key):
    client = own_region
    write_history(client, key)
    assert is_empty(client.ask(PREPARE))
    assert is_empty(client.ask(prepare_flashback(20, 120)))
    assert in_flashback(client, client.ask(FLASH_BACK), 120)
    assert is_empty(client.ask(flashback(20, 120, 130)))
    assert records(client, key + b"later") == [(kv.Del, 120, 130), (kv.Put, 30, 31)]


def test_only_a_part_of_a_region_is_flashed_back(own_region, key):
    client = own_region
    committed(client, 30, 31, {key + b"a": b"v", key + b"b": b"v", key + b"c": b"v"})
    bounds = (key + b"b", key + b"c")
    assert is_empty(client.ask(prepare_flashback(20, 90, *bounds)))
    assert is_empty(client.ask(flashback(20, 90, 100, *bounds)))
    assert client.ask(scan(**ALL, version=100)).pairs == pairs({key + b"a": b"v", key + b"c": b"v"})


def test_more_than_is_written_at_once_is_flashed_back(own_region, key):
    client = own_region
    values = {key + b"%04d" % number: b"%04d" % number * 100 for number in range(1000)}
    committed(client, 10, 11, values)
    assert is_empty(client.ask(prewrite(30, *(delete(one) for one in values))))
    client.ask(commit(30, 31, *values))
    assert is_empty(client.ask(prewrite(40, *(put(one, value) for one, value in values.items()))))
    assert is_empty(client.ask(PREPARE))
    assert is_empty(client.ask(FLASH_BACK))
    assert client.ask(scan_lock(MAX)) == kv.ScanLockResponse()
    assert client.ask(scan(**ALL, version=100, limit=2000)).pairs == pairs(values)


@pytest.mark.parametrize("request_", [PREPARE, FLASH_BACK], ids=lambda request: request.DESCRIPTOR.name)
def test_requests_for_another_region_or_version_are_refused(client, request_):
    assert region_error(client.using(region_id=987654).ask(request_), "region_not_found")
    assert region_error(client.using(region_epoch=None).ask(request_), "epoch_not_match")
    assert "ApiVersionNotMatched" in only(client.using(api_version=kv.V2).ask(request_), "error")


def test_a_flashback_leads_to_the_past(client):
    assert "flashback version 90 must be less than" in only(client.ask(prepare_flashback(90, 90)), "error")
    assert "flashback version 90 must be less than" in only(client.ask(flashback(90, 90, 100)), "error")
    assert "InvalidTxnTso" in only(client.ask(flashback(20, 90, 90)), "error")


def test_batches_flash_back_too(own_region, key):
    client = own_region
    write_history(client, key)
    for request, answer in (
        (PREPARE, kv.PrepareFlashbackToVersionResponse()),
        (FLASH_BACK, kv.FlashbackToVersionResponse()),
    ):
        assert ask_in_batch(client.store, [client.filled(request)]) == [answer]
    assert client.ask(scan(**ALL, version=100)) == kv.ScanResponse(pairs=then(key))


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_restart_in_between_changes_nothing(start, key, is_killed):
    name = f"flashback-{is_killed}"
    # The cluster may notice that its node was killed before it is told to end.
    with suppress(RuntimeError) if is_killed else nullcontext(), start(name, keeps_data=True) as cluster:
        write_history(cluster.client(key), key)
        assert is_empty(cluster.client(key).ask(PREPARE))
        if is_killed:
            os.kill(cluster.stores[0].pid, signal.SIGKILL)
    with start(name) as cluster:
        client = cluster.client(key)
        assert in_flashback(client, client.ask(get(key + b"changed", 100)))
        assert client.ask(get(key + b"changed", 89)) == kv.GetResponse(value=b"new")
        assert is_empty(client.ask(FLASH_BACK))
        assert client.ask(scan(**ALL, version=100)) == kv.ScanResponse(pairs=then(key))
