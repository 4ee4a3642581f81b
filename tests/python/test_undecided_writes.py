"""Writes in the log of a leader that loses its quorum: no response says that one is not applied while it may yet be."""

import time
from contextlib import contextmanager

import grpc
import pytest
from client.answers import region_error
from client.batch import Stream
from client.calls import commit, get, prewrite, put
from client.cluster import without_costs
from client.patience import wait_for
from client.process import stopped
from client.protos import errorpb, kv
from client.replicas import settle
from client.waits import TooSlow, again_if_slow
from test_three_nodes import CONFIG, followers, led, serves

LEASE_SECONDS = 0.5


@pytest.fixture(scope="module")
def cluster(start):
    """Has the default election timeout, so a leader without a quorum soon steps down."""
    with start("undecided", nodes=3, config=CONFIG) as cluster:
        settle(cluster)
        yield cluster


@contextmanager
def without_quorum(cluster, key):
    """The key's leader with a new lease, while its followers are stopped. Transaction 10 has locked the key."""
    place = led(cluster, key)
    client = cluster.client_of(place.region, place.leader)
    proposed(client.ask(prewrite(cluster.timestamps(1), put(key + b"first"), try_one_pc=True)))
    proposed(client.ask(prewrite(10, put(key))))
    time.sleep(LEASE_SECONDS)
    client.ask(get(key, 1))
    with stopped(*(cluster.store(peer.store_id).pid for peer in followers(place))):
        yield client


def proposed(answer):
    """The answer, unless the request came too late for the leader."""
    if answer is not None and answer.region_error.HasField("not_leader"):
        raise TooSlow()
    return answer


def leader(cluster, key):
    place = led(cluster, key)
    return cluster.client_of(place.region, place.leader)


@again_if_slow
def test_a_write_waits_until_the_log_decides_it(cluster, key):
    with without_quorum(cluster, key) as client:
        swap = client.begin(kv.RawCASRequest(key=key + b"a", value=b"v", previous_not_exist=True))
        write = client.begin(kv.RawPutRequest(key=key + b"b", value=b"v"))
        committing = client.begin(commit(10, 15, key))
        # A rollback is safe to retry, so it is released first.
        released = proposed(client.ask(kv.BatchRollbackRequest(start_version=11, keys=[key + b"c"])))
        assert released.region_error.HasField("stale_command")
        for call in (swap, write, committing):
            assert not call.done() or not proposed(call.result()), "answered without a quorum"
    for call, name in ((swap, b"a"), (write, b"b")):
        answer = without_costs(call.result())
        assert not answer.error
        found = leader(cluster, key).ask(kv.RawGetRequest(key=key + name))
        assert found.value == (b"" if answer.HasField("region_error") else b"v")
    is_refused = committing.result().HasField("region_error")
    assert leader(cluster, key).ask(get(key, 20)).value == (b"" if is_refused else b"v")


@again_if_slow
def test_at_its_deadline_a_raw_write_gets_an_error_that_no_client_retries(cluster, key):
    with without_quorum(cluster, key) as client, Stream(client.store) as stream:
        client = client.using(max_execution_duration_ms=2000)
        before = client.store.metric("basalt_service_undetermined_total")
        call = client.begin(kv.RawDeleteRequest(key=key))
        answers = stream.ask(client.filled(kv.RawPutRequest(key=key + name, value=b"v")) for name in (b"a", b"b"))
        for answer in [*answers, call.result()]:
            assert proposed(answer).error.startswith("result undetermined")
            assert not answer.HasField("region_error")
        assert client.store.metric("basalt_service_undetermined_total") == before + 3


@again_if_slow
def test_at_its_deadline_a_range_delete_gets_an_error_that_no_client_retries(cluster, key):
    with without_quorum(cluster, key) as client:
        request = kv.DeleteRangeRequest(start_key=key + b"x", end_key=key + b"y")
        answer = proposed(client.using(max_execution_duration_ms=2000).ask(request))
        assert answer.error.startswith("result undetermined")
        assert not answer.HasField("region_error")


@again_if_slow
def test_an_undecided_commit_fails_as_a_call(cluster, key):
    start = cluster.timestamps(1)
    with without_quorum(cluster, key) as client, Stream(client.store) as stream:
        one_phase = stream.send([client.filled(prewrite(start, put(key + b"a"), try_one_pc=True))])
        ordinary = client.begin(prewrite(start + 1, put(key + b"b")))
        with pytest.raises(grpc.RpcError) as failure:
            proposed(client.ask(commit(10, 15, key), timeout=5))
        assert failure.value.code() == grpc.StatusCode.UNAVAILABLE
        assert proposed(*stream.receive(one_phase)) is None
        assert proposed(ordinary.result()).region_error.HasField("stale_command")

    def retried():
        answer = leader(cluster, key).ask(commit(10, 15, key))
        return None if answer.HasField("region_error") else answer

    assert wait_for("a leader", retried) == kv.CommitResponse(commit_version=15)


def test_a_request_behind_another_is_told_at_once_that_nobody_leads(cluster, key):
    place = led(cluster, key)
    client = cluster.client_of(place.region, place.leader)
    with stopped(*(cluster.store(peer.store_id).pid for peer in followers(place))):
        calls = [client.begin(prewrite(start, put(key))) for start in (10, 11)]
        # One is in the log, and for a while nobody knows what becomes of it; the other waits for its latch.
        ended = []
        for call in calls:
            call.add_done_callback(ended.append)
        wait_for("an answer", lambda: ended)
        region_error(without_costs(ended[0].result()), "not_leader")


def test_a_leader_without_a_majority_knows_of_none(cluster, key):
    place = led(cluster, key)
    client = cluster.client_of(place.region, place.leader)
    # The last test: the other nodes stand still meanwhile.
    with stopped(*(cluster.store(peer.store_id).pid for peer in followers(place))):

        def leaderless():
            error = client.ask(get(key, 10)).region_error
            return error if error.HasField("not_leader") and not error.not_leader.HasField("leader") else None

        error = wait_for("the leader to give up", leaderless)
        assert error.not_leader == errorpb.NotLeader(region_id=place.region.id)
    wait_for("a leader again", lambda: (found := cluster.place(key)).leader.id and serves(cluster, found, key))
