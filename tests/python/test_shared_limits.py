"""Limits on the sizes of what all clients share: region bounds, locks and the placement driver's records."""

from urllib.error import HTTPError

import grpc
import pytest
from client.answers import abort_of, region_error
from client.calls import flush, pessimistic_lock, prewrite, put
from client.cluster import CALL_SECONDS
from client.codec import encoded
from client.protos import kv, pdpb

LONG = b"k" * 41_000


@pytest.fixture(scope="module")
def cluster(start):
    with start("shared-limits") as cluster:
        yield cluster


def refusal(cluster, path, body):
    with pytest.raises(HTTPError) as failure:
        cluster.http(path, body)
    with failure.value as response:
        return response.read().decode()


def test_a_node_refuses_long_split_keys(cluster, client, key):
    many = [key + b"%03d" % number + LONG[:30_000] for number in range(300)]
    for keys, is_raw in (([key, key + LONG], False), ([key + LONG], True), (many, False)):
        answer = client.ask(kv.SplitRegionRequest(split_keys=keys, is_raw_kv=is_raw))
        assert "the limit is" in region_error(answer, "raft_entry_too_large").message
    longest = (key + LONG)[: 32 << 10]
    assert [region.end_key for region in cluster.split(key, longest)] == [encoded(longest), b""]


def test_the_placement_driver_refuses_long_bounds(cluster, client):
    bound = encoded(LONG)
    for method in ("SplitRegions", "SplitAndScatterRegions"):
        request = getattr(pdpb, method + "Request")(header=cluster.header, split_keys=[bound])
        with pytest.raises(grpc.RpcError, match="a region bound would have"):
            getattr(cluster.pd, method)(request, timeout=CALL_SECONDS)
    keys, span = [bound.hex()], {"start_key": bound.hex(), "end_key": ""}
    labels = [{"key": "a", "value": "b"}]
    for path, body in {
        "regions/split": {"split_keys": keys},
        "operators": {"name": "split-region", "region_id": client.context.region_id, "policy": "usekey", "keys": keys},
        "config/rule": {"group_id": "g", "id": "r", "role": "voter", "count": 1, **span},
        "config/region-label/rule": {"id": "r", "labels": labels, "rule_type": "key-range", "data": [span]},
    }.items():
        assert "a region bound would have" in refusal(cluster, path, body)


def test_no_lock_names_a_primary_that_cannot_exist(client, key):
    for request in (
        prewrite(10, put(key), primary=LONG),
        pessimistic_lock(10, 10, key, primary=LONG),
        flush(10, 1, put(key), primary_key=LONG),
    ):
        abort_of(client.ask(request), "max key size exceeded")


def test_the_labels_of_a_store_are_bounded(cluster):
    assert "shorten its labels" in refusal(cluster, f"store/{cluster.stores[0].id}/label", {"zone": "z" * 70_000})


def test_the_items_of_a_global_configuration_count_together(cluster):
    items = [pdpb.GlobalConfigItem(name=name, payload=b"v" * 1_000_000) for name in "ab"]
    with pytest.raises(grpc.RpcError, match="request is too large"):
        cluster.pd.StoreGlobalConfig(pdpb.StoreGlobalConfigRequest(changes=items), timeout=CALL_SECONDS)
