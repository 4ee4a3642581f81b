"""The loads. Each sends seeded messages of a fixed size in lockstep, so that two runs batch their work alike."""

import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import NamedTuple
from urllib.error import HTTPError

from client.batch import Stream
from client.cluster import Cluster
from client.patience import wait_for
from google.protobuf.message import Message

from client import calls

KEYS = 6000
"""They fit the memtables, so no flush falls into a run."""
ROW_BYTES = 1000


def key(number: int) -> bytes:
    return b"row%012d" % number


class Session:
    """A stream to each store of a cluster whose regions and leaders stay in place."""

    def __init__(self, stack: ExitStack, cluster: Cluster, regions: int) -> None:
        self.cluster, self.random = cluster, random.Random(1)
        self.keys_per_region = KEYS // regions
        self.clients = [cluster.client(key(number)) for number in range(0, KEYS, self.keys_per_region)]
        self.streams = {store: stack.enter_context(Stream(store, seconds=3600)) for store in cluster.stores}

    def sample(self, count: int) -> list[int]:
        return self.random.sample(range(KEYS), count)

    def value(self, size: int = ROW_BYTES) -> bytes:
        return self.random.randbytes(size)

    def ask(self, requests: list[tuple[int, Message]]) -> list[Message]:
        """Sends each request to the leader of its key number, in one message per store. Fails on any error."""
        messages = defaultdict(list)
        for number, request in requests:
            client = self.clients[number // self.keys_per_region]
            messages[self.streams[client.store]].append(client.filled(request))
        sent = [(stream, stream.send(message)) for stream, message in messages.items()]
        responses = [response for stream, numbers in sent for response in stream.receive(numbers)]
        for response in responses:
            if any(field.name in ("region_error", "error", "errors") for field, _ in response.ListFields()):
                raise RuntimeError(f"a request has failed: {response}")
        return responses

    def commit(self, numbers: list[int], size: int = ROW_BYTES) -> int:
        """Writes each key in a one-phase transaction of its own."""
        first = self.cluster.timestamps(2 * len(numbers))
        options = {"try_one_pc": True, "use_async_commit": True, "min_commit_ts": first + len(numbers)}
        puts = [calls.put(key(number), self.value(size)) for number in numbers]
        prewrites = [calls.prewrite(first + index, put, **options) for index, put in enumerate(puts)]
        assert all(response.one_pc_commit_ts for response in self.ask(list(zip(numbers, prewrites, strict=True))))
        return len(numbers)

    def read(self, numbers: list[int]) -> int:
        """Reads each key at a timestamp of its own."""
        first = self.cluster.timestamps(len(numbers))
        responses = self.ask([(number, calls.get(key(number), first + index)) for index, number in enumerate(numbers)])
        assert all(response.value for response in responses)
        return len(numbers)


def get(session: Session) -> int:
    return session.read(session.sample(32))


def update(session: Session, count: int = 12) -> int:
    numbers = session.sample(count)
    session.read(numbers)
    return session.commit(numbers)


def scan(session: Session) -> int:
    version = session.cluster.timestamps(1)
    starts = [number % (KEYS - 100) for number in session.sample(4)]
    responses = session.ask([(start, calls.scan(key(start), b"", version)) for start in starts])
    assert all(len(response.pairs) == 100 for response in responses)
    return len(starts)


def transaction(session: Session) -> int:
    """Four transactions as TiDB sends them: each locks four rows, prewrites them and commits them."""
    numbers = session.sample(16)
    first = session.cluster.timestamps(4)
    rows = {first + index: numbers[index::4] for index in range(4)}
    keys = {start: [key(number) for number in own] for start, own in rows.items()}

    def step(request: Callable[[int], Message]) -> None:
        session.ask([(own[0], request(start)) for start, own in rows.items()])

    for row in range(4):
        step(lambda start, row=row: calls.pessimistic_lock(start, start, keys[start][row], primary=keys[start][0]))
    step(
        lambda start: calls.pessimistic_prewrite(start, start, *(calls.put(k, session.value(200)) for k in keys[start]))
    )
    commit_ts = session.cluster.timestamps(1)
    step(lambda start: calls.commit(start, commit_ts, *keys[start]))
    return len(rows)


def large_put(session: Session) -> int:
    return session.commit(session.sample(1), 1_000_000)


class Case(NamedTuple):
    round: Callable[[Session], int]
    """Sends one round, and returns its number of operations."""
    rounds: int
    regions: int = 1


CASES = {
    "get": Case(get, 60),
    "scan": Case(scan, 20),
    "update": Case(update, 60),
    "lone-update": Case(lambda session: update(session, 1), 100),
    "transaction": Case(transaction, 60),
    "get-after-locks": Case(get, 60),
    "large-put": Case(large_put, 4),
    "get-1000": Case(get, 60, regions=1000),
    "update-1000": Case(update, 60, regions=1000),
}


def spread(cluster: Cluster, regions: int) -> None:
    """Splits the keys evenly into `regions`, and gives each store the leaders of an equal part."""
    bounds = [key(number) for number in range(0, KEYS, KEYS // regions)]
    share = -(-regions // len(cluster.stores))
    parts = [bounds[first : first + share] for first in range(0, regions, share)]
    cluster.split(bounds[0], *(part[0] for part in parts[1:]))
    for store, part in zip(cluster.stores, parts, strict=False):

        def is_leader(store=store, first=part[0]) -> bool:
            place = cluster.place(first)
            if place.leader.store_id != store.id and not cluster.http("operators"):
                transfer = {"name": "transfer-leader", "region_id": place.region.id, "to_store_id": store.id}
                # PD refuses the transfer until it has the first report of the new region's leader.
                with suppress(HTTPError):
                    cluster.http("operators", transfer)
            return place.leader.store_id == store.id

        wait_for("a leader transfer", is_leader)
        for first in range(0, len(part) - 1, 50):
            cluster.split(part[first], *part[first + 1 : first + 51])
