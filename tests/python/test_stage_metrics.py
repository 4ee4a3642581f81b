"""A request's time is counted for the stage in which it waited."""

import time
import urllib.request

from client.answers import is_empty
from client.calls import force_lock, pessimistic_lock, prewrite, put
from client.cluster import CALL_SECONDS, Store
from client.patience import wait_for
from client.process import stopped
from test_three_nodes import CONFIG, is_whole, led

WAIT_SECONDS = 0.3


def stages(store: Store, series: str) -> dict:
    """The histogram's `sum` or `count` by stage, on a node with one core."""
    with urllib.request.urlopen(f"{store.status}/metrics", timeout=CALL_SECONDS) as response:
        lines = response.read().decode().splitlines()
    prefix = f'basalt_service_stage_duration_seconds_{series}{{core="0",stage="'
    samples = (line.removeprefix(prefix).split('"} ') for line in lines if line.startswith(prefix))
    return {stage: float(value) for stage, value in samples}


def growth(store: Store, series: str, before: dict) -> dict:
    """The stages that have grown since `before`."""
    return {stage: value - before[stage] for stage, value in stages(store, series).items() if value > before[stage]}


def test_a_held_lock_counts_as_lock_wait(client, key):
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    counts, sums = stages(client.store, "count"), stages(client.store, "sum")
    assert client.ask(pessimistic_lock(20, 20, key, wait_timeout=int(WAIT_SECONDS * 1000))).errors
    grown = growth(client.store, "count", counts)
    assert grown["queue"] == grown["lock_wait"] == 1 and "log_sync" not in grown
    assert growth(client.store, "sum", sums)["lock_wait"] > 0


def test_stopped_followers_count_as_replication_and_a_busy_key_as_latch_wait(start, key):
    with start("stages", nodes=3, cores=1, config=CONFIG) as cluster:
        cluster.http("config", {"leader-schedule-limit": 0})
        wait_for("three replicas", lambda: is_whole(cluster))

        def is_attributed() -> bool:
            """False if the leader changed meanwhile, or the machine was too busy."""
            place = led(cluster, key)
            client = cluster.client_of(place.region, place.leader)
            before = stages(client.store, "sum")
            with stopped(*(store.pid for store in cluster.stores if store is not client.store)):
                ts = cluster.timestamps(2)
                calls = [client.begin(prewrite(start_ts, put(key + b"%d" % ts))) for start_ts in (ts, ts + 1)]
                time.sleep(WAIT_SECONDS)
            if any(call.result().HasField("region_error") for call in calls):
                return False
            grown = growth(client.store, "sum", before)
            long = {stage for stage, seconds in grown.items() if seconds > WAIT_SECONDS / 2}
            return long == {"replication", "latch_wait"} and {"propose", "log_sync", "apply"} <= grown.keys()

        wait_for("the wait to be attributed", is_attributed)


def test_a_wait_is_not_reported_as_processing(client, key):
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    response = client.begin(force_lock(20, 20, key, wait_timeout=int(WAIT_SECONDS * 1000))).result()
    assert response.errors
    times = response.exec_details_v2.time_detail_v2
    parts = (times.wait_wall_time_ns, times.process_wall_time_ns, times.process_suspend_wall_time_ns)
    assert all(parts[1:]) and sum(parts) == times.total_rpc_wall_time_ns
