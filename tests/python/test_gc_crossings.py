"""GC during a flashback, and after a range has been deleted and restored."""

import itertools

import pytest
from client.answers import committed, is_empty, records
from client.calls import flashback, get, prepare_flashback
from client.cluster import CALL_SECONDS
from client.patience import wait_for
from client.protos import kv, pdpb

NUMBERS = itertools.count()
# A key outside the region of the test.
WITNESS = b"witness"


@pytest.fixture
def cluster(start):
    config = '[basalt]\ngc-poll-interval = "100ms"\ngc-life-time = "0s"\n'
    with start(f"gc-crossings-{next(NUMBERS)}", config=config) as cluster:
        yield cluster


def overwrite(client, key):
    committed(client, 9, 10, {key: b"old"})
    committed(client, 19, 20, {key: b"new"})


def compact(cluster):
    # A CompactRequest for all keys, with output_level = -1.
    request = b"\x10" + b"\xff" * 9 + b"\x01"
    cluster.stores[0].channel.unary_unary("/import_sstpb.ImportSST/Compact")(request, timeout=CALL_SECONDS)


def collect(cluster):
    """Lets both the GC worker and the compaction filter run with safe point 30."""
    client = cluster.client(WITNESS)
    overwrite(client, WITNESS)
    request = pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=30)
    cluster.pd.UpdateGCSafePoint(request, timeout=CALL_SECONDS)
    wait_for("a sweep", lambda: len(records(client, WITNESS)) == 1)
    compact(cluster)


def test_a_region_is_collected_only_after_its_flashback(cluster, own_region, key):
    overwrite(own_region, key)
    assert is_empty(own_region.ask(prepare_flashback(15, 90)))
    collect(cluster)
    assert is_empty(own_region.ask(flashback(15, 90, 100)))
    assert own_region.ask(get(key, 100)).value == b"old"
    compact(cluster)
    assert records(own_region, key) == [(kv.Put, 90, 100), (kv.Put, 19, 20)]


@pytest.mark.parametrize("late", [prepare_flashback(15, 95), flashback(15, 90, 100)], ids=["prepare", "flashback"])
def test_a_flashback_to_a_collected_version_fails_and_opens_the_region(cluster, own_region, key, late):
    overwrite(own_region, key)
    collect(cluster)
    assert is_empty(own_region.ask(prepare_flashback(40, 90)))
    for _ in range(2):
        assert "GC has removed versions that a flashback to 15 needs" in own_region.ask(late).error
    assert own_region.ask(get(key, 100)).value == b"new"
    committed(own_region, 109, 110, {key: b"newest"})


def test_a_version_in_a_deleted_range_does_not_hide_a_restored_one(cluster, own_region, key):
    committed(own_region, 19, 20, {key: b"deleted"})
    compact(cluster)
    assert is_empty(own_region.ask(kv.DeleteRangeRequest(start_key=key, end_key=key + b"z")))
    committed(own_region, 9, 10, {key: b"restored"})
    collect(cluster)
    assert own_region.ask(get(key, 100)).value == b"restored"
