"""The key commands of `basalt ctl`, checked against what an independent client reads and writes."""

import random
import unicodedata

import pytest
from client.answers import committed, is_empty, lock_of
from client.calls import MAX, commit, get, pessimistic_lock, prewrite, put
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv

HOUR_MS = 3_600_000
PIECES = [b"\\", b"\\x00", b"\\t", b"\0", b"\t", b"\n", b"\x1b[2J", b"\xff", b" ", b"-", b"h", b"'", b'"']
PIECES += [text.encode() for text in ["é", "键", "\u009b", "\u202e"]]


@pytest.fixture(scope="module")
def cluster(start):
    with start("ctl-v1") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def v2(start):
    with start("ctl-v2", api_version=kv.V2, config="[storage]\napi-version = 2\n") as cluster:
        yield cluster


@pytest.fixture
def ctl(cluster):
    return Ctl(cluster.pd_address)


@pytest.fixture
def txn(cluster):
    return Ctl(cluster.pd_address, "--txn")


@pytest.fixture
def name(key):
    return key.decode()


def finished_ts(cluster):
    """A timestamp after which a lock with a TTL of 1 ms has expired."""
    start = cluster.timestamps(10)
    wait_for("the TTL to pass", lambda: cluster.timestamps(1) >> 18 > (start >> 18) + 2)
    return start


@pytest.mark.parametrize("seed, flags", [(1, []), (2, ["--txn"])])
def test_scanned_keys_can_be_pasted(v2, seed, flags):
    prng = random.Random(seed)
    keys = {b"".join(prng.choices(PIECES, k=prng.randint(1, 4))) for _ in range(12)}
    keys = sorted(keys | {b"\0", b"\\x00", b"--hex", b"-h", b"-5"})
    Ctl(v2.pd_address)("keyspace", "create", f"pasted{seed}")
    ctl = Ctl(v2.pd_address, "--keyspace", f"pasted{seed}", *flags)
    for key in keys:
        ctl("put", "--hex", key.hex(), key.hex().encode().hex())
    lines = ctl("scan").splitlines()
    assert [bytes.fromhex(line.split("\t")[1]) for line in lines] == keys
    assert [pair["key"] for pair in ctl.json("scan")] == [line.split("\t")[0] for line in lines]
    for printed, value in (line.split("\t") for line in lines):
        assert not any(unicodedata.category(character).startswith("C") for character in printed)
        assert ctl("get", printed) == value + "\n"
        assert ctl.json("delete", printed) == {"key": printed, "deleted": True}
    assert ctl.json("scan") == []


def test_backslashes_keep_their_meaning(ctl, client, key, name):
    for suffix in [r"C:\temp\new", r"\\host\share", "end\\"]:
        ctl("put", name + suffix, r"a\tb")
        assert client.ask(kv.RawGetRequest(key=key + suffix.encode())).value == rb"a\tb"
        assert ctl("get", name + suffix) == "a\\\\tb\n"
    ctl("put", "--literal", name + r"\x41", "v")
    assert client.ask(kv.RawGetRequest(key=key + rb"\x41")).value == b"v"
    assert "add --literal" in ctl.error("delete", name + r"\x41")


def test_values_are_readable_and_safe(ctl, name):
    ctl("put", name, "größe\x1b\u009b\n")
    assert ctl("get", name) == "größe\\x1b\\xc2\\x9b\\n\n"
    assert "\u009b" not in ctl("get", name, "--json")
    assert ctl.json("get", name) == {"key": name, "value": "größe\x1b\u009b\n"}
    ctl("--hex", "put", name.encode().hex(), "00FF")
    assert ctl.json("get", name) == {"key": name, "value_hex": "00ff"}
    assert ctl("--hex", "get", name.encode().hex()) == "00ff\n"
    assert "hex digits" in ctl.error("--hex", "get", "xyz")


def test_a_missing_key_and_a_wrong_mode_are_visible(ctl, txn, name):
    done = ctl.run("delete", name)
    assert done.returncode == 0 and "nothing was deleted" in done.stderr
    assert txn.json("delete", name)["deleted"] is False
    assert ctl.error("get", name) == "basalt: not found\n"
    txn("put", name + "t", "v")
    ctl("put", name + "r", "v")
    for command in ["get", "delete"]:
        assert "add --txn" in ctl.error(command, name + "t")
        assert "omit --txn" in txn.error(command, name + "r")
    assert "add --txn" in ctl.run("scan", name + "t", name + "u").stderr
    assert "omit --txn" in txn.run("put", name + "r", "v").stderr
    assert "needs API V2" in ctl.error("--keyspace", "any", "get", name)
    assert "apply only to" in txn.error("stores")


def test_scans_cross_pages_and_regions(cluster, client, txn, key, name):
    values = {key + b"%04d" % number: b"%d" % number for number in range(700)}
    start = cluster.timestamps(2)
    committed(client, start, start + 1, values)
    txn("split", name + "0300")
    expected = [{"key": key.decode(), "value": value.decode()} for key, value in values.items()]
    assert txn.json("scan", name, name + "~", "--limit", "1000") == expected
    assert txn.json("scan", name + "0290", "--limit", "20") == expected[290:310]


def test_locks_of_dead_transactions_are_resolved(cluster, client, txn, key, name):
    def abandon(prefix, secondaries=(), **fields):
        start, mutations = finished_ts(cluster), [put(key + prefix + b"1"), put(key + prefix + b"2")]
        if secondaries:
            fields = {"use_async_commit": True, "secondaries": [key + prefix + other for other in secondaries]}
        assert not client.ask(prewrite(start, *mutations, lock_ttl=1, **fields)).errors
        return start

    start = abandon(b"a-committed")
    assert not client.ask(commit(start, start + 1, key + b"a-committed1")).HasField("error")
    abandon(b"b-expired")
    abandon(b"c-async", secondaries=[b"2"])
    abandon(b"d-async-incomplete", secondaries=[b"2", b"3"])
    found = [pair["key"][len(name) :] for pair in txn.json("scan", name, name + "~")]
    assert found == ["a-committed1", "a-committed2", "c-async1", "c-async2"]
    assert lock_of(client, key + b"b-expired2") is None

    start = finished_ts(cluster)
    assert not client.ask(pessimistic_lock(start, start, key + b"e1", key + b"e2", lock_ttl=1)).errors
    txn("put", name + "e2", "mine")
    assert client.ask(get(key + b"e2", MAX)).value == b"mine"


def test_a_running_transaction_is_left_alone(cluster, client, txn, key, name):
    txn("put", name, "old")
    start = cluster.timestamps(1)
    assert is_empty(client.ask(prewrite(start, put(key, b"new"), lock_ttl=HOUR_MS, min_commit_ts=start + 1)))
    assert txn("get", name) == "old\n"
    assert f"locked by transaction {start}" in txn.error("delete", name, "--lock-wait", "0")
    assert not client.ask(commit(start, cluster.timestamps(1), key)).HasField("error")
    assert txn("get", name) == "new\n"


def test_keyspaces_are_separate(v2):
    ctl = Ctl(v2.pd_address)
    prefix = ctl.json("keyspace", "create", "orders")["id"].to_bytes(3, "big")
    assert "orders" in ctl("keyspace")
    ctl("put", "k", "default")
    ctl("put", "k", "raw", "--keyspace", "orders")
    ctl("put", "k", "txn", "--keyspace", "orders", "--txn")
    for key, value in [(b"r\0\0\0k", b"default"), (b"r" + prefix + b"k", b"raw")]:
        assert v2.client(key).ask(kv.RawGetRequest(key=key)).value == value
    key = b"x" + prefix + b"k"
    assert v2.client(key).ask(get(key, MAX)).value == b"txn"
    ctl("split", "j", "--keyspace", "orders")
    assert (ctl("scan"), ctl("scan", "--keyspace", "orders")) == ("k\tdefault\n", "k\traw\n")
    assert "keyspace `absent`" in ctl.error("get", "k", "--keyspace", "absent")
    assert "api version does not match" in ctl.error("scan", "--api-version", "1")
