"""What takes several nodes: who leads, replicas, leaders that move."""

import time
import urllib.error

import grpc
import pytest

from client import replicas
from client.answers import committed, is_empty, lock_info, locked, only, pairs, region_error, stored
from client.batch import Stream
from client.calls import (
    MAX,
    batch_get,
    flashback,
    get,
    pessimistic_lock,
    pessimistic_rollback,
    prepare_flashback,
    prewrite,
    put,
    scan,
)
from client.cluster import without_costs
from client.every import NAMES, requests
from client.patience import wait_for
from client.protos import errorpb, kv
from client.waits import PATIENT, TooSlow, again_if_slow, waiting

CONFIG = '[raftstore]\npd-heartbeat-tick-interval = "200ms"\npd-store-heartbeat-tick-interval = "1s"\n'


@pytest.fixture(scope="module")
def cluster(start):
    """Three nodes of one core, with three replicas of everything."""
    with start("three", nodes=3, config=replicas.CONFIG) as cluster:
        replicas.settle(cluster)
        yield cluster


def is_whole(cluster) -> bool:
    regions = cluster.http("regions")["regions"]
    return bool(regions) and all(
        len(region["peers"]) == 3
        and not region.get("pending_peers")
        and all(peer["role_name"] == "Voter" for peer in region["peers"])
        for region in regions
    )


@pytest.fixture
def place(cluster, key):
    """The region of the key and its leader, of whom all peers know."""
    return led(cluster, key)


def led(cluster, key):
    def known():
        found = cluster.place(key)
        return found if found.leader.id and serves(cluster, found, key) and is_known(cluster, found, key) else None

    return wait_for("a leader", known)


@pytest.fixture
def client(cluster, place):
    return cluster.client_of(place.region, place.leader)


def followers(place):
    return [peer for peer in place.region.peers if peer.id != place.leader.id]


def transfer(cluster, region_id, to):
    """Orders another leader; the placement driver may be busy with the region."""

    def ordered():
        try:
            order = {"name": "transfer-leader", "region_id": region_id, "to_store_id": to.store_id}
            cluster.http("operators", order)
            return True
        except urllib.error.HTTPError:
            return False

    wait_for("an order", ordered)


def is_known(cluster, place, key) -> bool:
    """Whether the followers of a place name its leader."""
    answers = [cluster.client_of(place.region, peer).ask(get(key, 1)) for peer in followers(place)]
    return all(answer.region_error.not_leader.leader == place.leader for answer in answers)


def serves(cluster, place, key) -> bool:
    """Whether the leader of a place serves reads of the key."""
    return not cluster.client_of(place.region, place.leader).ask(get(key, 1)).HasField("region_error")


def hand_over(cluster, place, key):
    """Has a follower lead; calls of the region at the new leader."""
    heir = followers(place)[0]
    transfer(cluster, place.region.id, heir)
    new = cluster.client_of(place.region, heir)
    wait_for("the heir to lead", lambda: not new.ask(get(key, 1)).HasField("region_error"))
    return new


@pytest.mark.parametrize("name", NAMES)
def test_a_follower_names_the_leader(cluster, place, key, name):
    for peer in followers(place):
        follower = cluster.client_of(place.region, peer)
        error = region_error(follower.ask(requests(key)[name]), "not_leader")
        assert error.not_leader == errorpb.NotLeader(region_id=place.region.id, leader=place.leader)


def test_a_follower_checks_who_is_meant_before_who_leads(cluster, place, key):
    peer, other = followers(place)
    follower = cluster.client_of(place.region, peer)
    wrong_store = follower.using(peer=place.leader).ask(get(key, 10))
    expected = errorpb.StoreNotMatch(request_store_id=place.leader.store_id, actual_store_id=peer.store_id)
    assert region_error(wrong_store, "store_not_match").store_not_match == expected
    peer.id = other.id
    mismatch = region_error(follower.using(peer=peer).ask(get(key, 10)), "mismatch_peer_id").mismatch_peer_id
    assert mismatch == errorpb.MismatchPeerId(request_peer_id=other.id, store_peer_id=follower.context.peer.id)


def beside(cluster, place, **fields):
    """Calls of the region at its followers, which may read."""
    return [cluster.client_of(place.region, peer).using(**fields) for peer in followers(place)]


@pytest.mark.parametrize("how", ["replica_read", "stale_read"])
def test_all_peers_read_what_the_leader_has_acknowledged(cluster, place, client, key, how):
    # Reads of the past go by the placement driver's time.
    start, commit_ts, now = (cluster.timestamps(1) for _ in range(3))
    committed(client, start, commit_ts, {key: b"v"})
    for peer in [client.using(**{how: True}), *beside(cluster, place, **{how: True})]:
        assert peer.ask(get(key, now)) == kv.GetResponse(value=b"v")
        assert peer.ask(get(key, start)) == kv.GetResponse(not_found=True)
        assert peer.ask(batch_get([key, key + b"x"], now)).pairs == pairs({key: b"v"})
        assert peer.ask(batch_get([key] + [key + b"x"] * 9000, now)).pairs == pairs({key: b"v"})
        assert peer.ask(scan(key, key + b"\xff", now)).pairs == pairs({key: b"v"})
        assert peer.ask(scan(key + b"\xff", key, now, reverse=True)).pairs == pairs({key: b"v"})


def test_stores_tell_up_to_when_they_read_the_past_alone(cluster, place, client, key):
    now = cluster.timestamps(1)
    for peer in beside(cluster, place, stale_read=True):
        assert peer.ask(get(key, now)) == kv.GetResponse(not_found=True)
        there = kv.KeyRange(start_key=place.region.start_key, end_key=place.region.end_key)

        def told(store=peer.store):
            return store.ask(kv.StoreSafeTSRequest(key_range=there)).safe_ts

        wait_for("a safe timestamp", lambda: told() > now, 20)


def test_followers_have_no_past_of_raw_keys(cluster, place, key):
    for peer in beside(cluster, place, stale_read=True):
        error = region_error(peer.ask(kv.RawGetRequest(key=key)), "data_is_not_ready").data_is_not_ready
        assert error == errorpb.DataIsNotReady(region_id=place.region.id, peer_id=peer.context.peer.id)


def test_followers_tell_of_locks(cluster, place, client, key):
    assert is_empty(client.ask(prewrite(10, put(key))))
    for peer in beside(cluster, place, replica_read=True):
        assert peer.ask(get(key, 20)) == kv.GetResponse(error=locked(lock_info(key, 10)))
        assert peer.ask(get(key, 5)) == kv.GetResponse(not_found=True)


def test_a_follower_that_reads_the_newest_meets_the_lock_of_a_primary(cluster, place, client, key):
    committed(client, 5, 6, {key: b"before"})
    assert is_empty(client.ask(prewrite(10, put(key, b"after"))))
    assert client.ask(get(key, MAX)) == kv.GetResponse(value=b"before")
    for peer in beside(cluster, place, replica_read=True):
        assert peer.ask(get(key, MAX)) == kv.GetResponse(error=locked(lock_info(key, 10)))


@pytest.mark.parametrize("kind", ["replica_read", "stale_read"])
def test_a_follower_leaves_a_large_rc_check_ts_read_to_its_leader(cluster, place, key, kind):
    keys = [key + b"%d" % number for number in range(8193)]
    for peer in beside(cluster, place, isolation_level=kv.RCCheckTS, **{kind: True}):
        assert peer.ask(batch_get(keys[1:], cluster.timestamps(1))) == kv.BatchGetResponse()
        # A follower serves a stale read by itself if its safe timestamp has just passed it.
        answers = [peer.ask(batch_get(keys, cluster.timestamps(1))) for _ in range(5)]
        assert place.leader in [answer.region_error.not_leader.leader for answer in answers]


def test_a_commit_lies_above_what_followers_have_read(cluster, place, client, key):
    start, *reads = (cluster.timestamps(1) for _ in range(3))
    for read, peer in zip(reads, beside(cluster, place, replica_read=True)):
        assert peer.ask(get(key, read)) == kv.GetResponse(not_found=True)
        answer = client.ask(prewrite(start, put(key + b"%d" % read), use_async_commit=True))
        assert only(answer, "min_commit_ts") > read


@pytest.mark.parametrize("name", sorted(set(NAMES) - {"KvGet", "KvBatchGet", "KvScan"}))
def test_followers_serve_nothing_but_reads(cluster, place, key, name):
    for peer in beside(cluster, place, replica_read=True):
        error = region_error(peer.ask(requests(key)[name]), "not_leader")
        assert error.not_leader == errorpb.NotLeader(region_id=place.region.id, leader=place.leader)


def forwarded_to(address):
    return [("tikv-forwarded-host", address)]


def test_a_request_is_forwarded_to_the_store_that_its_metadata_names(cluster, place, client, key):
    committed(client, 10, 15, {key: b"v"})
    there = forwarded_to(client.store.address)
    for store in [cluster.store(followers(place)[0].store_id), client.store]:
        answer = store.ask(client.filled(get(key, 20)), metadata=there)
        assert without_costs(answer) == kv.GetResponse(value=b"v")
        with Stream(store, there) as stream:
            for _ in range(2):
                (answer,) = stream.ask([client.filled(get(key, 20))])
                assert without_costs(answer) == kv.GetResponse(value=b"v")


def test_nothing_is_forwarded_to_who_is_no_store(cluster, client, key):
    request = client.filled(get(key, 20))
    with pytest.raises(grpc.RpcError) as refused:
        client.store.ask(request, metadata=forwarded_to(cluster.pd_address))
    assert refused.value.code() == grpc.StatusCode.UNAVAILABLE


def test_a_leader_tells_all_that_came_of_a_split_with_all_peers(cluster, place, client, key):
    regions = cluster.split(key, key + b"1", key + b"2")
    error = region_error(client.ask(get(key, 10)), "epoch_not_match")
    current = list(error.epoch_not_match.current_regions)
    assert current[0].id == place.region.id
    assert all(region in current for region in regions)
    for region in regions:
        assert len({peer.store_id for peer in region.peers}) == len({peer.id for peer in region.peers}) == 3
    replicas.wait_for_migrations(cluster)


def test_after_a_transfer_the_old_leader_names_the_new_one(cluster, place, client, key):
    committed(client, 10, 15, {key: b"v"})
    new = hand_over(cluster, place, key)
    # The new leader needs only the third peer to serve.
    wait_for("the old leader to hear of it", lambda: client.ask(get(key, 1)).region_error.not_leader.leader.id)
    error = region_error(client.ask(prewrite(20, put(key))), "not_leader")
    assert error.not_leader == errorpb.NotLeader(region_id=place.region.id, leader=new.context.peer)
    assert new.ask(get(key, 20)) == kv.GetResponse(value=b"v")
    assert stored(new, key).HasField("lock") is False


def test_locks_outlive_a_transfer(cluster, place, client, key):
    a, b = key + b"a", key + b"b"
    assert is_empty(client.ask(prewrite(10, put(a))))
    assert is_empty(client.ask(pessimistic_lock(11, 12, b)))
    new = hand_over(cluster, place, key)
    (pair,) = new.ask(scan(key, key + b"\xff", 20)).pairs
    assert pair.error.locked.lock_version == 10
    (error,) = new.ask(pessimistic_lock(13, 13, b)).errors
    assert (error.locked.lock_version, error.locked.lock_for_update_ts) == (11, 12)


@pytest.mark.parametrize("how", ["replica_read", "stale_read"])
def test_a_flashback_goes_on_at_another_leader_and_peers_show_it_when_it_is_over(cluster, place, client, key, how):
    version = cluster.timestamps(1)
    committed(client, cluster.timestamps(1), cluster.timestamps(1), {key: b"v"})
    before, start, bounds = cluster.timestamps(1), cluster.timestamps(1), (key, key + b"\xff")
    assert is_empty(client.ask(prepare_flashback(version, start, *bounds)))
    new = hand_over(cluster, place, key)
    peers = [new, *(peer for peer in beside(cluster, place, **{how: True}) if peer.store.id != new.store.id)]
    for peer in peers:
        wait_for("a peer to know its leader", lambda peer=peer: peer.ask(get(key, before)).value == b"v")
        told = region_error(peer.ask(get(key, cluster.timestamps(1))), "FlashbackInProgress")
        expected = errorpb.FlashbackInProgress(region_id=place.region.id, flashback_start_ts=start)
        assert told.FlashbackInProgress == expected
    assert is_empty(new.ask(flashback(version, start, cluster.timestamps(1), *bounds)))
    now = cluster.timestamps(1)
    for peer in peers:
        assert peer.ask(get(key, now)) == kv.GetResponse(not_found=True)
        assert peer.ask(get(key, before)) == kv.GetResponse(value=b"v")


def test_a_new_leader_commits_above_what_the_old_one_has_read(cluster, place, client, key):
    start = cluster.timestamps(1)
    read = cluster.timestamps(1)
    assert client.ask(get(key, read)) == kv.GetResponse(not_found=True)
    new = hand_over(cluster, place, key)
    answer = new.ask(prewrite(start, put(key), use_async_commit=True))
    assert only(answer, "min_commit_ts") > read


def test_a_request_of_a_term_before_the_last_is_stale(cluster, place, client, key):
    # Every transfer above has made one more; a region is born in a term of at least 5.
    error = region_error(client.using(term=2).ask(get(key, 10)), "stale_command")
    assert error.stale_command == errorpb.StaleCommand()


@again_if_slow
def test_a_waiter_is_told_that_its_region_has_another_leader(cluster, key):
    place = led(cluster, key)
    client = cluster.client_of(place.region, place.leader)
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    with waiting(client, pessimistic_lock(11, 11, key, **PATIENT)) as answers:
        transfer(cluster, place.region.id, followers(place)[0])
    region_error(answers[0], "not_leader")
    wait_for("PD to know the new leader", lambda: led(cluster, key).leader == followers(place)[0])


def find_circle(client, key):
    """Two transactions wait for each other, and one of them is told."""
    a, b = key + b"a", key + b"b"
    for start, one in ((10, a), (11, b)):
        assert is_empty(client.ask(pessimistic_lock(start, start, one)))
    with waiting(client, pessimistic_lock(10, 10, b, **PATIENT)):
        (error,) = client.ask(pessimistic_lock(11, 11, a, **PATIENT)).errors
        if not error.HasField("deadlock"):
            raise TooSlow()
        assert is_empty(client.ask(pessimistic_rollback(11, 11, b)))
    assert is_empty(client.ask(pessimistic_rollback(10, 10, a)))


@again_if_slow
def test_circles_are_found_though_they_are_looked_for_elsewhere_now(cluster, key):
    # That is where the first region is led. Its leader changes from one store to another, neither of which has the waits.
    cluster.split(key, key, key + b"\xff")
    replicas.wait_for_migrations(cluster)
    place, first = led(cluster, key), led(cluster, b"")
    for _ in range(2):
        others = [peer for peer in followers(first) if peer.store_id != place.leader.store_id]
        transfer(cluster, first.region.id, others[0])
        wait_for("the heir to lead", lambda heir=others[0]: led(cluster, b"").leader == heir)
        first = led(cluster, b"")
        # Nodes take it for granted for a second who leads the first region.
        time.sleep(1.1)
        find_circle(cluster.client_of(place.region, place.leader), key)
