"""`basalt mirror copy` copies and compares the raw keys of API V1, and never accepts a target with other data."""

import json
from contextlib import ExitStack

import pytest
from client.backups import COMMAND_SECONDS, ask, random_pairs, running, write
from client.calls import prewrite, put
from client.cluster import CALL_SECONDS
from client.mirrors import Mirror, Site, two_sites
from client.patience import wait_for
from client.process import stopped
from client.protos import kv, pdpb

CFS = ("default", "write", "lock")
WITH_TTL = "storage.enable-ttl = true"


def region_of(site, key):
    return site.pd.GetRegion(pdpb.GetRegionRequest(header=site.header, region_key=key), timeout=CALL_SECONDS).region


def split(site, *keys):
    for key in keys:
        ask(site, key, kv.SplitRegionRequest(split_keys=[key], is_raw_kv=True), plain=True)
        wait_for("PD to know the split", lambda key=key: region_of(site, key).start_key == key)


def raw_put(site, pairs, cf="default", ttl=0):
    """The keys must be in one region."""
    batch = [kv.KvPair(key=key, value=value) for key, value in pairs.items()]
    assert not ask(site, min(pairs), kv.RawBatchPutRequest(pairs=batch, cf=cf, ttls=[ttl]), plain=True).error


def raw_delete(site, key):
    assert not ask(site, key, kv.RawDeleteRequest(key=key), plain=True).error


def ttl_of(site, key, cf="default"):
    response = ask(site, key, kv.RawGetKeyTTLRequest(key=key, cf=cf), plain=True)
    assert not response.error and not response.not_found
    return response.ttl


def contents(site, cf="default"):
    pairs, start = {}, b""
    for _ in range(100):
        end = region_of(site, start).end_key
        request = kv.RawScanRequest(start_key=start, end_key=end, limit=100_000, cf=cf)
        pairs.update((pair.key, pair.value) for pair in ask(site, start, request, plain=True).kvs)
        if not end:
            return pairs
        start = end
    raise AssertionError("too many regions")


def examples(result):
    return {(found["cf"], bytes.fromhex(found["key"]), found["kind"]) for found in result["examples"]}


def interrupt_a_copy(mirror):
    """At this rate, `random_pairs` of 2,000 keys take minutes."""
    with running(None, "mirror", "copy", *mirror.flags, "--rate-limit=2KiB"):
        wait_for("the first keys", lambda: contents(mirror.target))


def test_all_cfs_are_copied_whatever_the_regions_and_sizes(mirror):
    source, target = mirror.source, mirror.target
    raw_put(source, {**random_pairs(b"a", 3000), b"\0": b"", b"\xff" * 9: b"last", b"r": b"short"})
    # Some keys of the largest size end a page.
    raw_put(source, {(b"k%02d" % number).ljust(8192, b"k"): b"long key" for number in range(30)})
    for number in range(12):
        raw_put(source, {b"large%02d" % number: bytes([number]) * (1 << 20)})
    raw_put(source, {b"a0001": b"Dog", b"only in write": b"w"}, "write")
    raw_put(source, {b"a0001": b"Pig"}, "lock")
    split(source, b"a1000", b"a2", b"m")
    split(target, b"a0500x", b"large05")
    wanted = {cf: contents(source, cf) for cf in CFS}
    keys = sum(map(len, wanted.values()))
    size = sum(len(key) + len(value) for pairs in wanted.values() for key, value in pairs.items())

    result = mirror("copy", "--concurrency=2")
    assert [result[name] for name in ("written", "keys", "bytes", "differing")] == [keys, keys, size, 0]
    assert "copying: 0 of 4 regions" in result["messages"]
    assert {cf: contents(target, cf) for cf in CFS} == wanted
    wait_for("the source's bounds", lambda: region_of(target, b"a2").start_key == b"a2")

    # Clients may use the target from now on.
    raw_put(target, {b"a0001": b"newer"})
    assert "has data, and no unfinished copy" in mirror.error("copy", "--repair")
    assert contents(target)[b"a0001"] == b"newer"


def test_a_comparison_names_what_differs_and_changes_nothing(mirror):
    source, target = mirror.source, mirror.target
    assert mirror("copy", "--compare-only")["keys"] == 0
    raw_put(source, {b"same": b"1", b"missing": b"1", b"row1": b"open", b"row2": b"open"})
    raw_put(target, {b"same": b"1", b"row1": b"paid", b"row2": b"paid"})
    raw_put(target, {b"same": b"1"}, "lock")
    result = mirror.failed_result("copy", "--compare-only")
    changed = {("default", key, "different") for key in (b"row1", b"row2")}
    assert examples(result) == {*changed, ("default", b"missing", "missing"), ("lock", b"same", "extra")}
    assert "4 keys differ" in result["messages"]

    raw_put(target, random_pairs(b"z", 3000))
    result = mirror.failed_result("copy", "--compare-only")
    assert (result["differing"], len(result["examples"]), result["written"]) == (3004, 20, 0)
    assert len(contents(target)) == 3003


def test_ttls_are_copied_and_compared(tmp_path):
    with two_sites(tmp_path, config=WITH_TTL) as mirror:
        source, target = mirror.source, mirror.target
        raw_put(source, random_pairs(b"day", 300), ttl=86_400)
        raw_put(source, {b"ever": b""})
        raw_put(source, {b"ever": b"w"}, "write", ttl=7200)
        split(source, b"day0100")
        for ttl in range(1, 4):
            raw_put(source, {b"soon%d" % ttl: b"1"}, ttl=ttl)
        assert mirror("copy")["differing"] == 0
        for key, cf in (b"day0000", "default"), (b"day0299", "default"), (b"ever", "write"):
            assert ttl_of(target, key, cf) == pytest.approx(ttl_of(source, key, cf), rel=0.01)
        assert ttl_of(target, b"ever") == 0
        wait_for("the copies to expire", lambda: len(contents(target)) == 301)

        raw_put(target, {b"ever": b""}, ttl=7200)
        raw_put(target, {b"ever": b"w"}, "write", ttl=3600)
        result = mirror.failed_result("copy", "--compare-only")
        assert examples(result) == {("default", b"ever", "ttl"), ("write", b"ever", "ttl")}


def test_an_interrupted_copy_writes_only_the_rest(mirror, tmp_path):
    pairs = random_pairs(b"k", 2000)
    raw_put(mirror.source, pairs)
    interrupt_a_copy(mirror)
    with ExitStack() as stack:
        other = Mirror(Site(stack, tmp_path, "c"), mirror.target)
        assert "has data, and no unfinished copy" in other.error("copy", "--repair")
    assert 0 < mirror("copy")["written"] < len(pairs)
    assert contents(mirror.target) == pairs


def test_keys_that_a_client_has_written_to_an_unfinished_copy_need_a_repair(mirror):
    pairs, target = random_pairs(b"k", 2000), mirror.target
    raw_put(mirror.source, pairs)
    interrupt_a_copy(mirror)
    for key in b"k0001", b"foreign":
        raw_put(target, {key: b"own"})
        assert f'"{key.decode()}" in the CF default' in mirror.error("copy")
        assert contents(target)[key] == b"own"
    assert mirror("copy", "--repair")["deleted"] == 1
    assert contents(target) == pairs


def test_a_writer_that_still_runs_fails_the_copy(mirror):
    source, target = mirror.source, mirror.target
    raw_put(source, random_pairs(b"k", 100))
    with running(None, "mirror", "copy", *mirror.flags, "--rate-limit=4KiB") as copy:
        wait_for("the first keys", lambda: contents(target))
        with stopped(copy.pid):
            raw_put(source, {b"k0000": b"changed", b"a": b"new"})
            raw_delete(source, b"k0001")
        output, messages = copy.communicate(timeout=COMMAND_SECONDS)
    assert copy.returncode == 1 and "stop all writers" in messages
    expected = {(b"k0000", "different"), (b"a", "missing"), (b"k0001", "extra")}
    assert examples(json.loads(output)) == {("default", *found) for found in expected}
    result = mirror("copy", "--repair")
    assert (result["written"], result["deleted"], contents(target)) == (2, 1, contents(source))


def test_transactions_are_refused_on_both_sides(mirror):
    source, target = mirror.source, mirror.target
    raw_put(source, {b"raw": b"1"})
    assert not source.client(b"locked").ask(prewrite(source.timestamps(1), put(b"locked"))).errors
    assert 'transactional data, such as the key "locked"' in mirror.error("copy")
    write(source, {b"committed": b"1"})
    assert 'transactional data, such as the key "committed"' in mirror.error("copy")
    assert contents(target) == {}
    raw_delete(source, b"raw")
    assert "has data" in mirror.reversed().error("copy")


def test_the_same_cluster_another_api_and_a_mirror_are_refused(mirror, tmp_path):
    source = mirror.source
    assert "are the same cluster" in Mirror(source, source).error("copy")
    with ExitStack() as stack:
        assert "storage.enable-ttl" in Mirror(source, Site(stack, tmp_path, "ttl", config=WITH_TTL)).error("copy")
    with ExitStack() as stack:
        v2 = Mirror(*(Site(stack, tmp_path, name, kv.V2) for name in ("c", "d")))
        assert "use `basalt mirror start`" in v2.error("copy")
    mirror("start")
    for direction in mirror, mirror.reversed():
        assert "is in a mirror" in direction.error("copy")
    mirror("stop")
    raw_put(source, {b"raw": b"1"})
    assert mirror("copy")["written"] == 1
