"""Every kind of change of a primary reaches its standby, and `verify` finds and repairs what differs."""

import json

import pytest
from client.answers import is_empty
from client.backups import ask, fails, random_pairs, raw_read, raw_write, read, succeeds, within, write
from client.calls import commit, prewrite, put
from client.mirrors import two_sites
from client.patience import wait_for
from client.protos import kv, sst
from test_import import ingest, new_file, stage
from test_range_deletes import delete_range


@pytest.fixture
def v2(tmp_path):
    with two_sites(tmp_path, kv.V2) as mirror:
        yield mirror


def test_transactions_range_deletes_and_restores_arrive(mirror, tmp_path):
    source, target = mirror.source, mirror.target
    # TiKV's own feed mistakes keys that start with `r` for raw keys.
    data = {**random_pairs(b"k", 40), **random_pairs(b"r", 3)}
    write(source, data)
    source.split(b"", b"k0020")
    with mirror.following():
        assert {**read(target, b"k"), **read(target, b"r")} == data

        write(source, {b"k0001": None, b"k0002": b"short", b"k0030": b"long" * 500, b"r0000": b"new"})
        source.split(b"k0010", b"k0010")
        mirror.catch_up()
        saved = read(source, b"k")
        assert b"k0001" not in saved and read(target, b"k") == saved and read(target, b"r")[b"r0000"] == b"new"

        succeeds(source, "backup", "--mode", "txn", "--storage", tmp_path / "backup", *within(b"k"))
        for start, end in (b"k", b"k0010"), (b"k0010", b"k0020"), (b"k0020", b"l"):
            delete_range(source, start, end)
        mirror.catch_up()
        assert read(target, b"k") == {}

        succeeds(source, "restore", "--storage", tmp_path / "backup")
        mirror.catch_up()
        assert read(target, b"k") == saved
        result = mirror("verify")
        assert (result["keys"], result["differing"]) == (len(saved) + 3, 0)
        assert mirror("status")["verified_at"] == result["frontier"]


def test_a_large_range_is_removed_without_a_delete_for_each_key(mirror):
    source, target = mirror.source, mirror.target
    write(source, {b"k/%04d" % number: b"v" * 500 for number in range(1000)})
    with mirror.following():
        delete_range(source, b"k/", b"k0")
        write(source, {b"k/0007": b"again"})
        mirror.catch_up()
        assert read(target, b"k") == {b"k/0007": b"again"}
        versions = ask(target, b"k/0008", kv.MvccGetByKeyRequest(key=b"k/0008")).info
        assert not versions.writes and not versions.values and mirror("verify")["differing"] == 0


def test_a_late_commit_is_refused_or_arrives(mirror):
    source = mirror.source
    with mirror.following():
        refused, accepted, late = (source.timestamps(1) for _ in range(3))
        assert is_empty(ask(source, b"k1", prewrite(accepted, put(b"k1"))))
        committed_at = source.timestamps(1)
        assert not ask(source, b"k1", commit(accepted, committed_at, b"k1")).HasField("error")
        mirror.catch_up()
        assert is_empty(ask(source, b"k3", prewrite(refused, put(b"k3"))))
        assert ask(source, b"k3", commit(refused, late, b"k3")).error.commit_ts_expired.min_commit_ts > late
        assert not ask(source, b"k3", commit(refused, source.timestamps(1), b"k3")).HasField("error")
        # A secondary key must follow its primary.
        request = prewrite(accepted, put(b"k2"))
        request.primary_lock = b"k1"
        assert is_empty(ask(source, b"k2", request))
        assert not ask(source, b"k2", commit(accepted, committed_at, b"k2")).HasField("error")
        mirror.catch_up()
        assert read(mirror.target, b"k") == dict.fromkeys([b"k1", b"k2", b"k3"], b"v")


def test_keyspaces_raw_keys_and_their_expiry_arrive(v2):
    source, target = v2.source, v2.target

    def fill(name, number):
        source.ctl("keyspace", "create", name)
        prefix = number.to_bytes(3, "big")
        write(source, {b"x" + prefix + b"k": name.encode()})
        raw_write(source, {b"r" + prefix + b"k": b"raw " + name.encode()})
        raw_write(source, {b"r" + prefix + b"ttl": b"v"}, ttl=5000)

    fill("copied", 1)
    raw_write(source, {b"r\0\0\0deleted": b"v", b"r\0\0\0range/1": b"v"})
    with v2.following():
        fill("followed", 2)
        assert not ask(source, b"r\0\0\0deleted", kv.RawDeleteRequest(key=b"r\0\0\0deleted")).error
        delete_range(source, b"r\0\0\0range/", b"r\0\0\0range0")
        client = source.client(b"r\0\0\0imported")
        meta = new_file(client)
        stage(
            source.stores,
            meta,
            sst.RawWriteBatch(pairs=[sst.Pair(key=b"r\0\0\0imported", value=b"v")], ts=source.timestamps(1)),
        )
        assert ingest(client, meta).result() == sst.IngestResponse()
        raw_write(source, {b"r\0\0\0brief": b"v"}, ttl=1)
        v2.catch_up()

        keys = [b"r\0\0\0" + key for key in (b"deleted", b"range/1", b"imported")]
        assert raw_read(target, keys) == {b"r\0\0\0imported": b"v"}
        wait_for("the expiry", lambda: raw_read(target, [b"r\0\0\0brief"]) == {})
        assert v2("verify")["differing"] == 0

        # Between switches, a new keyspace is copied only every ten seconds.
        v2("switch")
        v2.reversed().catch_up()
        for number, name in enumerate(["copied", "followed"], 1):
            assert target.ctl("--keyspace", name, "--txn", "get", "k").strip() == name
            assert target.ctl("--keyspace", name, "get", "k").strip() == f"raw {name}"
            key = b"r" + number.to_bytes(3, "big") + b"ttl"
            # Both clusters have one expiry time.
            first, second, third = (
                ask(at, key, kv.RawGetKeyTTLRequest(key=key)).ttl for at in (source, target, source)
            )
            assert 5000 >= first >= second >= third > 0

        raw_write(target, {b"r\0\0\1k": b"from the new primary"})
        v2.reversed().catch_up()
        assert [raw_read(site, [b"r\0\0\1k"]) for site in (source, target)] == [
            {b"r\0\0\1k": b"from the new primary"}
        ] * 2


def test_verify_names_the_differences_and_repairs_them(mirror, tmp_path):
    # Two rows with the same change keep an XOR of checksums.
    data = {b"k/missing": b"1", b"k/order1": b"open", b"k/order2": b"open", b"k/same": b"1"}
    write(mirror.source, data)
    with mirror.following():
        assert mirror("verify")["differing"] == 0
        mirror.target.plant({b"k/extra": b"1", b"k/missing": None, b"k/order1": b"paid", b"k/order2": b"paid"})
        mirror.catch_up()

        result = mirror.failed_result("verify")
        assert result["differing"] == 4 and "--repair" in result["messages"]
        assert {bytes.fromhex(found["key"]): found["kind"] for found in result["examples"]} == {
            b"k/extra": "extra",
            b"k/missing": "missing",
            b"k/order1": "different",
            b"k/order2": "different",
        }
        assert mirror("status")["verified_at"] == 0

        assert mirror.failed_result("verify", "--repair")["repaired"] == 0
        result = mirror("verify", "--repair", "--export", tmp_path / "saved")
        assert (result["differing"], result["repaired"]) == (0, 4)
        saved = [json.loads(line) for line in (tmp_path / "saved").read_text().splitlines()]
        values = {bytes.fromhex(line["key"]): bytes.fromhex(line["value"]) for line in saved if line["type"] == "put"}
        assert values == {b"k/extra": b"1", b"k/order1": b"paid", b"k/order2": b"paid"}
        mirror.catch_up()
        assert read(mirror.target, b"k") == read(mirror.source, b"k") == data


def test_a_primary_of_api_v1_refuses_a_restore_of_raw_keys(mirror, start, tmp_path):
    with start("raw-source") as other:
        raw_write(other, {b"raw": b"v"})
        succeeds(other, "backup", "--mode", "raw", "--storage", tmp_path / "raw")
    with mirror.following():
        assert "cannot follow raw writes" in fails(mirror.source, "restore", "--storage", tmp_path / "raw")
        assert mirror("verify")["differing"] == 0
