"""Data directories written by released versions open with all their data and accept writes. See released/README.md."""

import hashlib
import json
import subprocess
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path

import grpc
import pytest
from client.calls import commit, get, prewrite, put
from client.cluster import CALL_SECONDS, Cluster
from client.codec import encoded
from client.patience import wait_for
from client.protos import kv
from client.servers import start_node, start_pd

RELEASED = Path(__file__).parent / "released"
CONFIGS = {"v1": "", "v2": "[storage]\napi-version = 2\nenable-ttl = true\n"}


def expected(key: bytes, number: int) -> bytes:
    if number % 10 == 0:
        return b""
    generation = 1 if number < 200 else 2
    return hashlib.sha1(key + bytes([generation])).digest() * (21 if number % 2 else 1)


def ask(cluster, key: bytes, request):
    """Sends a request to the leader of the key's region, and retries while leaders change."""

    def attempt() -> list:
        answer = cluster.client(key).ask(request)
        return [] if answer.HasField("region_error") else [answer]

    return wait_for("an answer without a region error", attempt)[0]


def encryption(key: Path) -> str:
    key.write_text("07" * 32 + "\n")
    master_key = f'master-key = {{ type = "file", path = "{key}" }}'
    return f'[security.encryption]\ndata-encryption-method = "aes256-ctr"\n{master_key}\n'


@pytest.mark.parametrize(
    ("release", "mode"), [*product(["42881df", "0f390f4", "76bcde4", "66a3307"], CONFIGS), ("66a3307", "en")]
)
def test_released_data_opens(folder, start, tmp_path, release, mode):
    name = f"{release}-{mode}"
    data = folder / name / "data"
    data.mkdir(parents=True)
    subprocess.run(["tar", "-C", data, "-xf", RELEASED / f"{name}.tar.xz"], check=True)
    config = encryption(tmp_path / "master.key") if mode == "en" else CONFIGS[mode]
    with start(name, api_version=kv.V2 if mode == "v2" else kv.V1, nodes=3, cores=2, config=config) as cluster:
        now = cluster.timestamps(1)
        for number in range(400):
            raw, txn = b"r\0\0\0%08d" % number, b"x\0\0\0%08d" % number
            answer = ask(cluster, raw, kv.RawGetRequest(key=raw))
            assert (answer.error, answer.value) == ("", expected(raw, number)), raw
            answer = ask(cluster, txn, get(txn, now))
            assert not answer.HasField("error"), answer
            assert answer.value == expected(txn, number), txn

        # The release did not split at the bounds of keyspaces.
        for bound in (b"r\0\0\0", b"r\0\0\1", b"x\0\0\0", b"x\0\0\1") if mode == "v2" else ():
            wait_for("a keyspace bound", lambda bound=bound: cluster.place(bound).region.start_key == encoded(bound))

        # An etcd RangeRequest with only its first field, the key.
        with grpc.insecure_channel(cluster.pd_address) as channel:
            found = channel.unary_unary("/etcdserverpb.KV/Range")(b"\x0a\x09/released", timeout=CALL_SECONDS)
        assert b"kept in PD" in found

        key, start_ts = b"x\0\0\0new", cluster.timestamps(1)
        assert not ask(cluster, key, prewrite(start_ts, put(key, b"new"))).errors
        assert not ask(cluster, key, commit(start_ts, cluster.timestamps(1), key)).HasField("error")
        assert ask(cluster, key, get(key, cluster.timestamps(1))).value == b"new"


def test_a_released_standby_keeps_its_log_directory_its_override_and_its_role(tmp_path):
    subprocess.run(["tar", "-C", tmp_path, "-xf", RELEASED / "66a3307-standby.tar.xz"], check=True)
    assert json.loads((tmp_path / "node/node.json").read_text())["format"] == 5
    role = json.loads((tmp_path / "node/mirror-role.json").read_text())["state"]["role"]
    config = f'storage.reserve-space = 0\nraft-engine.dir = "{tmp_path / "logs"}"\n'
    with ExitStack() as stack:
        pd = start_pd(stack, tmp_path).ready()
        node = start_node(stack, tmp_path, tmp_path / "node", pd["address"], config, cores=1).ready()
        cluster = stack.enter_context(closing(Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": [node]})))
        assert cluster.stores[0].metric("basalt_background_io_limit_bytes") == 7 << 20

        now = cluster.timestamps(1)
        for number in range(400):
            key = b"x\0\0\0%08d" % number
            answer = ask(cluster, key, get(key, now))
            assert not answer.HasField("error"), answer
            assert answer.value == expected(key, number), key
        assert role == "standby" and "read-only standby" in str(ask(cluster, key, prewrite(now, put(key, b"new"))))
