"""The settings of load-based splits and of load shedding have their effect once they are changed on a running node."""

import random
import time

import pytest
from client.answers import committed
from client.batch import Stream, ask_in_batch
from client.calls import get, scan
from client.patience import wait_for
from client.protos import _load
from client.settings import change, changed

(coprocessor,) = _load(["coprocessor_pb2"])

CHECKSUM = 105
# Any load on two keys splits their region within two seconds.
CONFIG = """
basalt.split-min-load-share = 0
[split]
byte-threshold = 1
detect-times = 1
sample-num = 200
sample-threshold = 1
split-balance-score = 0.9
split-contained-score = 0.9
"""
# With fewer samples, chance could give a key a good score.
MANY_SAMPLES = {"split.sample-threshold": 150}


@pytest.fixture(scope="module")
def cluster(start):
    with start("online-load", cores=1, config=CONFIG) as cluster:
        cluster.http("config", {"merge-schedule-limit": 0})
        yield cluster


@pytest.mark.parametrize(
    ("name", "strict", "others", "left", "right", "spanning"),
    [
        ("split.split-balance-score", 0.05, MANY_SAMPLES, 75, 25, 0),
        ("split.split-contained-score", 0.2, MANY_SAMPLES, 20, 20, 60),
        ("split.detect-times", 50, {}, 50, 50, 0),
        # No key divides a single sample.
        ("split.sample-num", 1, {}, 50, 50, 0),
        # This load has at most 80 requests per second.
        ("split.sample-threshold", 200, {}, 2, 2, 0),
        ("basalt.split-min-load-share", 1, {}, 50, 50, 0),
    ],
)
def test_one_strict_setting_holds_a_split_back(cluster, own_region, key, name, strict, others, left, right, spanning):
    store, chance = own_region.store, random.Random(0)
    both = coprocessor.Request(tp=CHECKSUM, start_ts=20, ranges=[{"start": key, "end": key + b"~"}])
    requests = [get(key + b"a", 20)] * left + [get(key + b"b", 20)] * right + [both] * spanning

    def is_split_after_load():
        chance.shuffle(requests)
        ask_in_batch(store, map(own_region.filled, requests))
        time.sleep(0.05)
        return cluster.place(key + b"a").region.id != cluster.place(key + b"b").region.id

    with changed(store, others):
        with changed(store, {name: strict}):
            committed(own_region, 10, 11, {key + b"a": b"v", key + b"b": b"v"})
            end = time.monotonic() + 2.5
            while time.monotonic() < end:
                assert not is_split_after_load()
        wait_for("a split", is_split_after_load, 20)


def test_an_overload_is_shed_only_with_a_latency_target(start):
    config = 'basalt = {latency-target = "0s", split-min-load-share = 1}'
    with start("online-shedding", cores=1, config=config) as cluster:
        store, client = cluster.stores[0], cluster.client(b"k")
        committed(client, 10, 11, {b"k%04d" % number: b"v" for number in range(200)})
        # Each scan passes over all rows and returns none, so the node has far more work than this client.
        request = client.filled(scan(b"k", b"l", 5))
        with Stream(store, seconds=120) as stream:
            batches = [stream.send([request] * 1000) for _ in range(3)]

            def rejections():
                batches.append(stream.send([request] * 1000))
                answers = stream.receive(batches.pop(0))
                return sum(answer.region_error.HasField("server_is_busy") for answer in answers)

            assert not any(rejections() for _ in range(5))
            change(store, {"basalt.latency-target": "1ms"})
            wait_for("a rejection", rejections)
            assert store.metric("basalt_admission_shed_total") > 0
