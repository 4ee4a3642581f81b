"""The nodes and the tools keep raw and transactional keys apart under API V1."""

import os
import subprocess

import pytest
from client.answers import committed, is_empty, values_of
from client.calls import MAX, commit, get, prewrite, put, scan_lock
from client.calls import scan as scan_keys
from client.codec import encoded
from client.ctl import Ctl
from client.process import binary, dev
from client.protos import kv

LONG = b"long" * 100
CFS = ["default", "lock", "write"]


@pytest.mark.parametrize("order", [1, -1])
def test_perf_refuses_the_other_kind_of_keys_and_ctl_warns(tmp_path, order):
    (flags, workload), (other_flags, other_workload) = [([], "get"), (["--txn"], "snapshot-get")][::order]
    with dev(tmp_path) as about:

        def perf_error(*arguments):
            command, env = [binary(), "perf", "run", "--seconds=1", *arguments], os.environ | {"BASALT_PD": about["pd"]}
            done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)
            assert done.returncode == 1
            return done.stderr

        ctl, other = Ctl(about["pd"], *flags), Ctl(about["pd"], *other_flags)
        ctl("split", "m")
        assert [ctl.run("put", key, "long" * 5000).stderr for key in "yz"] == ["", ""]
        for reads in workload, workload.replace("get", "scan"):
            assert "without --no-load" in perf_error(reads, "--no-load")
        assert "must not be mixed" in perf_error(other_workload)
        assert "must not be mixed" in other.run("put", "a", "1").stderr


def versioned(key: bytes, ts: int) -> bytes:
    return encoded(key) + (MAX - ts).to_bytes(8)


@pytest.fixture
def records(client, key):
    """A committed and a prewritten long value. Returns a stored key of each column family."""
    committed(client, 10, 11, {key + b"b": LONG})
    assert is_empty(client.ask(prewrite(20, put(key + b"d", LONG))))
    yield {"default": versioned(key + b"b", 10), "lock": encoded(key + b"d"), "write": versioned(key + b"b", 11)}
    assert not client.ask(commit(20, 21, key + b"d")).HasField("error")
    assert [client.ask(get(key + name, 30)).value for name in (b"b", b"d")] == [LONG, LONG]


@pytest.mark.parametrize("cf", CFS)
def test_raw_scans_and_range_deletes_see_only_raw_keys(client, key, records, cf):
    # The last one has the form of a version, but no transaction has written its key.
    raw = dict.fromkeys([key + b"a", key + b"c", versioned(key + b"e", 10)], b"raw")
    for raw_key, value in raw.items():
        assert is_empty(client.ask(kv.RawPutRequest(key=raw_key, value=value, cf=cf)))
    bounds = {"start_key": key, "end_key": key + b"~", "cf": cf}
    scan = kv.RawScanRequest(limit=3, **bounds)
    backwards = kv.RawScanRequest(limit=3, start_key=key + b"~", end_key=key, reverse=True, cf=cf)
    assert [values_of(client.ask(request).kvs) for request in (scan, backwards)] == [raw, raw]
    for request in scan_keys(key, key + b"e", 15), scan_keys(key + b"e", key, 15, reverse=True):
        assert values_of(client.ask(request).pairs) == {key + b"b": LONG}
    assert [lock.key for lock in client.ask(scan_lock(MAX, key, key + b"e")).locks] == [key + b"d"]
    assert is_empty(client.ask(kv.RawDeleteRangeRequest(**bounds)))
    assert not client.ask(scan).kvs
    assert is_empty(client.ask(kv.RawDeleteRangeRequest(start_key=records[cf], end_key=records[cf] + b"\0", cf=cf)))


@pytest.mark.parametrize("cf", CFS)
def test_raw_writes_of_a_transactions_records_are_refused(client, records, cf):
    stored = {"key": records[cf], "cf": cf}
    for request in (
        kv.RawPutRequest(value=b"raw", **stored),
        kv.RawBatchPutRequest(pairs=[kv.KvPair(key=records[cf], value=b"raw")], cf=cf),
        kv.RawDeleteRequest(**stored),
        kv.RawBatchDeleteRequest(keys=[records[cf]], cf=cf),
        kv.RawCASRequest(value=b"raw", previous_value=client.ask(kv.RawGetRequest(**stored)).value, **stored),
    ):
        assert "change that key in a transaction" in client.ask(request).error


def test_br_adds_versions_of_the_schema_with_raw_puts(client, key):
    schema = b"mDB:" + key
    committed(client, 10, 11, {schema: b"table"})
    record = client.ask(kv.RawGetRequest(key=versioned(schema, 11), cf="write")).value
    pairs = [kv.KvPair(key=versioned(schema, 5), value=record)]
    assert is_empty(client.ask(kv.RawBatchPutRequest(pairs=pairs, cf="write")))
    assert client.ask(get(schema, 6)).value == b"table"


@pytest.mark.parametrize("cf", CFS)
def test_a_transactional_range_delete_refuses_raw_keys(client, key, cf):
    committed(client, 10, 11, {key + b"b": LONG})
    assert is_empty(client.ask(kv.RawPutRequest(key=key + b"c", value=b"raw", cf=cf)))
    bounds = {"start_key": key + b"a", "end_key": key + b"z"}
    assert "raw keys, such as" in client.ask(kv.DeleteRangeRequest(**bounds)).error
    assert client.ask(kv.RawGetRequest(key=key + b"c", cf=cf)).value == b"raw"
    assert is_empty(client.ask(kv.RawDeleteRangeRequest(cf=cf, **bounds)))
    assert is_empty(client.ask(kv.DeleteRangeRequest(**bounds)))
    assert client.ask(get(key + b"b", 30)).not_found
