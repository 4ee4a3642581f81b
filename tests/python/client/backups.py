"""The backup commands as a user runs them, and data for them to copy."""

import json
import os
import random
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from google.protobuf.message import Message

from .calls import commit, delete, prewrite, put, scan
from .cluster import Cluster
from .codec import encoded
from .patience import wait_for
from .process import binary
from .protos import kv, pdpb

COMMAND_SECONDS = 120

type Word = str | int | os.PathLike
Pairs = dict[bytes, bytes]


@contextmanager
def running(cluster: Cluster | None, *words: Word) -> Iterator[subprocess.Popen[str]]:
    """A command in the background, which does not outlive the block."""
    command = [os.fspath(binary()), *map(str, words), "--json", *(["--pd", cluster.pd_address] if cluster else [])]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def summary_of(process: subprocess.Popen[str]) -> dict:
    """The summary of a command that must succeed, with its standard error as `messages`."""
    output, messages = process.communicate(timeout=COMMAND_SECONDS)
    assert process.returncode == 0, messages
    return {**json.loads(output), "messages": messages}


def failure_of(process: subprocess.Popen[str]) -> str:
    """The standard error of a command that must fail."""
    output, messages = process.communicate(timeout=COMMAND_SECONDS)
    assert (process.returncode, output) == (1, ""), messages
    return messages


def succeeds(cluster: Cluster | None, *words: Word) -> dict:
    with running(cluster, *words) as process:
        return summary_of(process)


def fails(cluster: Cluster | None, *words: Word) -> str:
    with running(cluster, *words) as process:
        return failure_of(process)


def within(prefix: bytes) -> list[str]:
    """The flags that select the keys with a prefix."""
    return ["--hex", "--start", prefix.hex(), "--end", (prefix + b"\xff").hex()]


def random_pairs(prefix: bytes, count: int, longest: int = 600) -> Pairs:
    """Incompressible values, of which some fit a write record and some do not."""
    chance = random.Random(count)
    return {prefix + b"%04d" % number: chance.randbytes(chance.randint(1, longest)) for number in range(count)}


def ask(cluster: Cluster, key: bytes, request: Message, plain: bool = False) -> Message:
    """The answer of the region of `key`, which may still be splitting. A `plain` key is stored unencoded."""

    def attempt() -> list[Message]:
        lookup = pdpb.GetRegionRequest(header=cluster.header, region_key=key if plain else encoded(key))
        place = cluster.pd.GetRegion(lookup, timeout=COMMAND_SECONDS)
        if not place.leader.id:
            return []
        answer = cluster.client_of(place.region, place.leader).ask(request)
        return [] if answer.HasField("region_error") else [answer]

    return wait_for("a region to answer", attempt)[0]


def write(cluster: Cluster, pairs: dict[bytes, bytes | None]) -> None:
    """Commits each key on its own; `None` deletes it."""
    start = cluster.timestamps(1)
    for key, value in pairs.items():
        mutation = delete(key) if value is None else put(key, value)
        assert not ask(cluster, key, prewrite(start, mutation, lock_ttl=1000 * COMMAND_SECONDS)).errors
        # A timestamp from before the prewrite could be below the checkpoint of a log backup.
        assert not ask(cluster, key, commit(start, cluster.timestamps(1), key)).HasField("error")


def read(cluster: Cluster, prefix: bytes) -> Pairs:
    """All transactional keys with a prefix."""
    found, version = {}, cluster.timestamps(1)
    lookup = pdpb.ScanRegionsRequest(
        header=cluster.header, start_key=encoded(prefix), end_key=encoded(prefix + b"\xff")
    )
    for place in cluster.pd.ScanRegions(lookup, timeout=COMMAND_SECONDS).regions:
        answer = ask(cluster, place.region.start_key, scan(prefix, prefix + b"\xff", version, 10_000), plain=True)
        assert not answer.HasField("error") and not any(pair.HasField("error") for pair in answer.pairs), answer
        found.update({pair.key: pair.value for pair in answer.pairs})
    return found


def raw_write(cluster: Cluster, pairs: Pairs, ttl: int = 0) -> None:
    for key, value in pairs.items():
        request = kv.RawPutRequest(key=key, value=value, ttl=ttl)
        assert not ask(cluster, key, request, plain=cluster.api_version != kv.V2).error


def raw_read(cluster: Cluster, keys: Pairs | list[bytes]) -> Pairs:
    """Those of the raw keys that exist."""
    answers = {key: ask(cluster, key, kv.RawGetRequest(key=key), plain=cluster.api_version != kv.V2) for key in keys}
    return {key: answer.value for key, answer in answers.items() if not answer.not_found}
