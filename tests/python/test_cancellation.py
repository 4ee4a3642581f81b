"""Commands whose client leaves while they are replicated."""

import contextlib

import grpc
import pytest
from client.calls import MAX, pessimistic_lock, scan_lock
from client.codec import encoded
from client.patience import wait_for
from client.process import stopped
from client.protos import kv, pdpb
from client.replicas import CONFIG, abandon, settle


@pytest.fixture(scope="module")
def cluster(start):
    with start("cancellation", nodes=3, config=CONFIG) as cluster:
        settle(cluster)
        yield cluster


def is_served(cluster, key, request):
    return not cluster.client(key).ask(request).HasField("region_error")


def is_unlocked(cluster, key):
    response = cluster.client(key).ask(scan_lock(MAX))
    return not response.HasField("region_error") and all(lock.key != key for lock in response.locks)


def test_an_abandoned_range_deletion_removes_the_locks_in_memory(cluster, client, key):
    wait_for("a lock", lambda: is_served(cluster, key, pessimistic_lock(10, 10, key)))
    abandon(cluster, client, lambda: client.begin(kv.DeleteRangeRequest(start_key=key, end_key=key + b"z")))
    wait_for("the lock to be deleted", lambda: is_unlocked(cluster, key))


def test_an_abandoned_split_continues_after_it_has_persisted_the_locks(cluster, client, key):
    wait_for("a lock", lambda: is_served(cluster, key, pessimistic_lock(10, 10, key)))
    abandon(cluster, client, lambda: client.begin(kv.SplitRegionRequest(split_keys=[key])))
    wait_for("the split", lambda: cluster.place(key).region.start_key)


def test_pd_scatters_after_a_split_whose_client_has_left(cluster, key):
    keys = [encoded(key + b"%d" % number) for number in range(6)]
    request = pdpb.SplitAndScatterRegionsRequest(header=cluster.header, split_keys=keys, retry_limit=20)
    with stopped(*(store.pid for store in cluster.stores)), contextlib.suppress(grpc.RpcError):
        cluster.pd.SplitAndScatterRegions(request, timeout=1)
    wait_for("a scatter", lambda: "scatter-region" in str(cluster.http("operators/records")))
