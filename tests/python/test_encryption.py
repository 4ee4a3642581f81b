"""Encryption at rest on real processes: what files show, rotations, wrong keys, repairs and existing data."""

import json
import os
import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import grpc
import pytest
from client.backups import ask, raw_read, raw_write, read, succeeds, write
from client.calls import get, prewrite, put
from client.cluster import CALL_SECONDS, Cluster
from client.ctl import Ctl
from client.patience import wait_for
from client.process import binary
from client.protos import ImportStub, kv, sst
from client.replicas import settle
from client.servers import Server, start_node
from kms import mock_kms
from test_released_data import CONFIGS, RELEASED, expected

FIXTURE_KEY = "0123456789abcdef" * 4
SMALL_LOG = 'basalt.log-segment-size = "256KiB"\nbasalt.replay-cap = "4MiB"\nstorage.reserve-space = "0MiB"\n'


def key_file(root, name, digits=None):
    path = root / f"{name}.key"
    if not path.exists():
        path.write_text((digits or os.urandom(32).hex()) + "\n")
    return f'{{ type = "file", path = "{path}" }}'


def settings(method="aes256-ctr", key=None, previous=None, period="7d"):
    lines = [f'data-encryption-method = "{method}"', f'data-key-rotation-period = "{period}"']
    lines += [f"{name} = {table}" for name, table in [("master-key", key), ("previous-master-key", previous)] if table]
    return "security.redact-info-log = true\n" + "".join(f"security.encryption.{line}\n" for line in lines)


def contents(root):
    found = {}
    for parent, _, names in os.walk(root):
        for path in (Path(parent, name) for name in names):
            with suppress(FileNotFoundError):
                found[path] = path.read_bytes()
    return found


def leaks(root, *markers):
    forms = [form for marker in markers for form in (marker, marker.hex().encode(), marker.hex().upper().encode())]
    return [str(path) for path, data in contents(root).items() if any(form in data for form in forms)]


class Secrets:
    """Pairs with one marker in the keys, where it fills a group of the encoded key, and another in the values."""

    def __init__(self):
        self.prefix, self.marker, self.written = b"k" + os.urandom(4).hex()[:7].encode(), os.urandom(8), {}

    def pairs(self, part, count=20):
        sizes = ((number, 4 if number % 2 else 2000) for number in range(count))
        return {
            self.prefix + part + b"%04d" % number: os.urandom(size) + self.marker + os.urandom(size)
            for number, size in sizes
        }

    def write(self, cluster, count=20):
        pairs = self.pairs(b"w%04d" % len(self.written), count)
        write(cluster, pairs)
        self.written |= pairs

    def assert_whole(self, cluster):
        assert read(cluster, self.prefix) == self.written

    def leaks(self, root):
        return leaks(root, self.prefix, self.marker)


def etcd(cluster, method, *fields):
    """Calls PD's etcd API with a request whose first fields are short byte strings."""
    request = b"".join(bytes([8 * tag + 2, len(field)]) + field for tag, field in enumerate(fields, 1))
    with grpc.insecure_channel(cluster.pd_address) as channel:
        return channel.unary_unary(f"/etcdserverpb.KV/{method}")(request, timeout=CALL_SECONDS)


def wait_until_encrypted(cluster):
    def state():
        found = Ctl(cluster.pd_address).json("encryption")
        return found if all(store["plain_bytes"] == 0 for store in found["stores"]) else None

    return wait_for("the last plain text to go", state)


def launch(stack, root, config, pd=None):
    """Starts a node of the PD at `pd`, or else a PD."""
    if pd:
        return start_node(stack, root, root / "node", pd, SMALL_LOG + config)
    (root / "pd.toml").write_text(config)
    flags = ["--addr=127.0.0.1:0", f"--data-dir={root / 'pd'}", f"--config={root / 'pd.toml'}"]
    return Server(stack, root / "pd.log", "pd", *flags)


@contextmanager
def running(root, config):
    """A PD and a node, which are killed at the end."""
    with ExitStack() as stack:
        pd = launch(stack, root, config).ready()
        node = launch(stack, root, config, pd["address"]).ready()
        cluster = Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": [node]})
        stack.callback(cluster.close)
        yield cluster


def assert_refused(root, config, cause, roles=("pd", "node")):
    for role in roles:
        before = contents(root / role)
        (root / f"{role}.log").write_text("")
        with ExitStack() as stack:
            # The keys are checked before PD is needed, so the node's own address will do.
            process = launch(stack, root, config, "127.0.0.1:0" if role == "node" else None).process
            assert process.wait(60) != 0
        log = (root / f"{role}.log").read_text()
        assert cause in log and "torn" not in log and "corrupt" not in log, log
        assert contents(root / role) == before


def stage(cluster, pairs):
    """Sends pairs for an import to every store, and returns the request that ingests them."""
    context = cluster.client(min(pairs)).context
    meta = sst.SSTMeta(uuid=os.urandom(16), region_id=context.region_id, region_epoch=context.region_epoch)
    batch = sst.WriteBatch(commit_ts=cluster.timestamps(1), pairs=[sst.Pair(key=k, value=v) for k, v in pairs.items()])
    for store in cluster.stores:
        requests = [sst.WriteRequest(meta=meta), sst.WriteRequest(batch=batch)]
        metas = ImportStub(store.channel).Write(iter(requests), timeout=CALL_SECONDS).metas
    return sst.MultiIngestRequest(context=context, ssts=metas)


def test_no_file_shows_what_any_path_has_written(start, folder, tmp_path):
    secrets, root = Secrets(), folder / "encrypted"
    config = SMALL_LOG + settings(key=key_file(tmp_path, "master"), period="1s") + 'log.level = "debug"\n'
    prefix, raw = secrets.prefix, {b"r" * 8 + key: value for key, value in secrets.pairs(b"raw").items()}
    with start("encrypted", config=config, keeps_data=True) as cluster:
        secrets.write(cluster, 1000)
        raw_write(cluster, raw)
        succeeds(
            cluster, "backup", "--mode=txn", "--start=k", "--end=l", "--allow-plaintext", "--storage", tmp_path / "b"
        )
        destroy = kv.UnsafeDestroyRangeRequest(start_key=prefix, end_key=prefix + b"\xff")
        assert not cluster.stores[0].ask(destroy).error
        succeeds(cluster, "restore", "--storage", tmp_path / "b")
        etcd(cluster, "Put", prefix, secrets.marker)
        assert secrets.leaks(root) == []

    # The new nodes get Raft snapshots, and the first one migrates regions to its new core.
    with start("encrypted", config=config, keeps_data=True, nodes=3, cores=2) as cluster:
        settle(cluster)
        for part, count in (b"inline", 20), (b"large", 1000):
            pairs = secrets.pairs(part, count)
            request = stage(cluster, pairs)
            assert secrets.leaks(root) == []
            leader = cluster.client(min(pairs))
            assert not ImportStub(leader.store.channel).MultiIngest(request, timeout=CALL_SECONDS).HasField("error")
            secrets.written |= pairs
        cluster.split(prefix + b"m", prefix + b"m")
        write(cluster, pairs)
        secrets.assert_whole(cluster)
        lock = prewrite(cluster.timestamps(1), put(b"z" * 8 + prefix, secrets.marker))
        assert not ask(cluster, b"z", lock).errors
        wait_for("a rotation", lambda: cluster.stores[2].metric("basalt_encryption_data_keys") > 1)
        state = wait_until_encrypted(cluster)
        assert [process["method"] for process in state["stores"] + state["members"]] == ["aes256-ctr"] * 4
        assert Ctl(cluster.pd_address)("encryption").count(" none") == 4
        limits = Path(f"/proc/{cluster.stores[0].pid}/limits").read_text()
        assert "Max core file size 0 0 bytes" in " ".join(limits.split())
        assert secrets.leaks(root) == []

    with start("encrypted", config=config, keeps_data=True, nodes=3, cores=2) as cluster:
        secrets.assert_whole(cluster)
        assert raw_read(cluster, raw) == raw
        assert secrets.marker in etcd(cluster, "Range", prefix)
        Ctl(cluster.pd_address)("facts", "set", "gc-life-time", "1s")
    config += 'basalt.gc-life-time = "1s"\nbasalt.gc-poll-interval = "200ms"\n'
    with start("encrypted", config=config, keeps_data=True, nodes=3, cores=2):
        files = list(root.rglob("gc-horizons"))
        # After its header, a file without a key has at most 45 bytes.
        wait_for("GC to record a region's bound", lambda: any(path.stat().st_size > 4096 + 45 for path in files))
    assert list(root.rglob("destroyed-ranges.json")) and list(root.rglob("*.sst"))
    assert secrets.leaks(root) == []
    assert leaks(root, bytes.fromhex((tmp_path / "master.key").read_text())) == []
    check = ["check-log", "--data-dir", str(root / "data" / "node-1")]
    assert "no master key is configured" in Ctl("127.0.0.1:0").error(*check)
    assert "damaged" not in Ctl("127.0.0.1:0")(*check, "--config", str(root / "node.toml"))
    Ctl("127.0.0.1:0")("recover-pd", *check[1:], "--config", str(root / "node.toml"))


def test_existing_data_is_encrypted_while_starts_are_killed(tmp_path):
    secrets, old, new = Secrets(), key_file(tmp_path, "old"), key_file(tmp_path, "new")
    with running(tmp_path, settings("plaintext")) as cluster:
        for _ in range(6):
            secrets.write(cluster, 500)
        destroy = kv.UnsafeDestroyRangeRequest(start_key=secrets.prefix + b"x", end_key=secrets.prefix + b"y")
        assert not cluster.stores[0].ask(destroy).error
        etcd(cluster, "Put", secrets.prefix, secrets.marker)
        assert Ctl(cluster.pd_address)("encryption").count(" all") == 2
    kinds = {Path(path).suffix or Path(path).name.split("-")[0] for path in secrets.leaks(tmp_path)}
    assert kinds >= {".sst", ".raftlog", ".json", "MANIFEST", "journal"}

    for config in settings("aes128-ctr", old), settings("sm4-ctr", new, old, "1s"):
        # Each start gets a little further than the one before.
        for role in "pd", "node":
            with ExitStack() as stack:
                pd = launch(stack, tmp_path, config).ready()["address"] if role == "node" else None
                for delay_ms in 10, 20, 30, 45, 70, 100, 150, 250:
                    server = launch(stack, tmp_path, config, pd)
                    time.sleep(delay_ms / 1000)
                    assert server.process.poll() is None, server.log.read_text()
                    server.kill()
        with running(tmp_path, config) as cluster:
            secrets.write(cluster)
            wait_until_encrypted(cluster)
            secrets.assert_whole(cluster)
            assert secrets.leaks(tmp_path) == []

    with running(tmp_path, settings(key=new)) as cluster:
        Ctl(cluster.pd_address)("facts", "set", "encryption", "off")
    with running(tmp_path, settings("plaintext", new)) as cluster:
        secrets.write(cluster)
        secrets.assert_whole(cluster)
        assert secrets.marker in etcd(cluster, "Range", secrets.prefix)
        wait_for("plain text", lambda: cluster.stores[0].metric("basalt_encryption_plain_bytes") > 0)


def test_a_wrong_or_missing_key_stops_the_start_and_changes_no_file(tmp_path):
    secrets, right, wrong = Secrets(), key_file(tmp_path, "right"), key_file(tmp_path, "wrong")
    with running(tmp_path, settings("aes128-ctr", right)):
        outdated = {path: path.read_bytes() for path in tmp_path.glob("*/data-keys*")}
    with running(tmp_path, settings(key=right)) as cluster:
        secrets.write(cluster)
        newest = Ctl(cluster.pd_address).json("encryption")["stores"][0]["keys"][-1]["id"]
    assert_refused(tmp_path, settings(key=wrong), "master-key: another key has encrypted them")
    assert_refused(tmp_path, settings(key=wrong, previous=wrong), "previous-master-key: another key")
    assert_refused(tmp_path, settings(key=key_file(tmp_path, "short", "ab")), "64 hexadecimal digits")
    assert_refused(tmp_path, settings(key=right.replace("right", "absent")), "master-key is unusable: failed to read")
    assert_refused(
        tmp_path, settings(key=wrong, previous=key_file(tmp_path, "short")), "previous-master-key is unusable"
    )
    assert_refused(tmp_path, "", "no master key is configured")
    saved = {path: path.read_bytes() for path in tmp_path.glob("*/data-keys*")}
    for path in saved:
        path.unlink()
    assert_refused(tmp_path, settings(key=right), "data-keys and data-keys.copy are missing")
    for path, content in outdated.items():
        path.write_bytes(content)
    assert_refused(tmp_path, settings("sm4-ctr", wrong, right), f"lack data key ID {newest}, so", ["node"])
    assert_refused(tmp_path, settings("sm4-ctr", wrong, right), "so they are outdated")
    for path in [*outdated, *tmp_path.glob("*/newest-key-id")]:
        path.unlink()
    assert_refused(tmp_path, settings(key=right), "data-keys and data-keys.copy are missing", ["node"])
    assert_refused(tmp_path, settings(key=right), "is not in data-keys", ["pd"])
    for path in (path for path in saved if path.suffix == ".copy"):
        path.write_bytes(saved[path])
    with running(tmp_path, settings(key=right)) as cluster:
        secrets.assert_whole(cluster)
    (tmp_path / "check.toml").write_text(settings(key=key_file(tmp_path, "short")))
    command = [binary(), "serve", "--config-check", "--config", tmp_path / "check.toml"]
    assert "64 hexadecimal digits" in subprocess.run(command, capture_output=True, text=True, check=False).stderr


def test_a_start_that_is_refused_for_another_reason_creates_no_keys(tmp_path):
    with running(tmp_path, ""):
        pass
    with ExitStack() as stack:
        config = settings(key=key_file(tmp_path, "master")) + "storage.api-version = 2\n"
        assert launch(stack, tmp_path, config, launch(stack, tmp_path, "").ready()["address"]).process.wait(60) != 0
    assert "storage.api-version: the data was written as" in (tmp_path / "node.log").read_text()
    assert list(tmp_path.rglob("data-keys*")) == []


def test_a_log_that_is_mostly_unflushed_is_encrypted_without_further_writes(tmp_path):
    secrets = Secrets()
    with running(tmp_path, settings("plaintext")) as cluster:
        for _ in range(2):
            pairs = secrets.pairs(b"%d" % len(secrets.written), 400)
            start, mutations = cluster.timestamps(1), [put(key, value) for key, value in pairs.items()]
            assert not ask(cluster, min(pairs), prewrite(start, *mutations, try_one_pc=True)).errors
            secrets.written |= pairs
    with running(tmp_path, settings(key=key_file(tmp_path, "master"))) as cluster:
        wait_until_encrypted(cluster)
        secrets.assert_whole(cluster)
        assert secrets.leaks(tmp_path) == []


def test_master_keys_rotate_into_within_and_out_of_a_kms(tmp_path):
    secrets, file = Secrets(), key_file(tmp_path, "master")
    with mock_kms() as kms:
        first, second = kms.master_key(kms.create_key()), kms.master_key(kms.create_key())
        for key, previous in (file, None), (first, file), (first, None), (second, first), (second, None):
            with running(tmp_path, settings(key=key, previous=previous)) as cluster:
                secrets.write(cluster)
                secrets.assert_whole(cluster)
                with urlopen(f"{cluster.stores[0].status}/config", timeout=CALL_SECONDS) as response:
                    (tmp_path / "shown.log").write_text(response.read().decode() + json.dumps(cluster.http("config")))
                logs = "".join(path.read_text() for path in tmp_path.glob("*.log"))
                assert kms.access_key not in logs and kms.secret_access_key not in logs
        assert_refused(tmp_path, settings(key=first), "failed to decrypt the data keys")
        assert_refused(tmp_path, settings(key=file), "another key has encrypted them")
        alias = kms.master_key("alias/basalt")
        for previous in second, None:
            target = kms.create_key()
            if not previous:
                kms.call("DeleteAlias", AliasName="alias/basalt")
            kms.call("CreateAlias", AliasName="alias/basalt", TargetKeyId=target)
            with running(tmp_path, settings(key=alias, previous=previous)) as cluster:
                secrets.assert_whole(cluster)
        with running(tmp_path, settings(key=file, previous=kms.master_key(target))) as cluster:
            secrets.assert_whole(cluster)
    with running(tmp_path, settings(key=file)) as cluster:
        secrets.assert_whole(cluster)
    assert secrets.leaks(tmp_path) == []


def test_retired_and_unused_keys_go_and_no_data_with_them(tmp_path):
    secrets, key = Secrets(), key_file(tmp_path, "master")
    with running(tmp_path, settings(key=key)) as cluster:
        secrets.write(cluster, 100)
        destroy = kv.UnsafeDestroyRangeRequest(start_key=secrets.prefix + b"x", end_key=secrets.prefix + b"y")
        assert not cluster.stores[0].ask(destroy).error
        etcd(cluster, "Put", secrets.prefix, secrets.marker)
        wait_for("an SST", lambda: list(tmp_path.rglob("*.sst")))
        staged = secrets.pairs(b"staged", 600)
        request = stage(cluster, staged)
    leaked = [path.read_bytes()[:8] for path in tmp_path.glob("*/newest-key-id")]
    setting = 'security.encryption.retire-data-keys-before = "%Y-%m-%dT%H:%M:%SZ"\n'
    config = settings(key=key, period="1s") + time.strftime(setting, time.gmtime())
    assert_refused(tmp_path, settings(key=key) + time.strftime(setting, time.gmtime(2**33)), "in the future")

    def removals():
        return (tmp_path / "node.log").read_text().count("removed an unused data key")

    with running(tmp_path, config):
        pass
    with running(tmp_path, config) as cluster:
        # Only a search finds the staged files, which nothing has open.
        wait_for("the rewrite", lambda: all("/import/" in path for path in leaks(tmp_path, *leaked)))
        before, ctl = removals(), Ctl(cluster.pd_address)
        wait_for("the removal of an unused key", lambda: removals() > before)
        assert "retired)" in ctl("encryption")
        assert not ImportStub(cluster.stores[0].channel).MultiIngest(request, timeout=CALL_SECONDS).HasField("error")
        secrets.written |= staged
        wait_for("the staged files to go", lambda: not list(tmp_path.glob("node/import/*")))
    with running(tmp_path, config) as cluster:
        wait_for("the end of the retired keys", lambda: "retired" not in Ctl(cluster.pd_address)("encryption"))
        assert leaks(tmp_path, *leaked) == []
    with running(tmp_path, settings(key=key)) as cluster:
        secrets.assert_whole(cluster)
        assert secrets.marker in etcd(cluster, "Range", secrets.prefix)
    assert "is not in data-keys" not in (tmp_path / "node.log").read_text()


def test_deleted_key_files_are_written_again(tmp_path):
    secrets, config = Secrets(), settings(key=key_file(tmp_path, "master"))
    with running(tmp_path, config) as cluster:
        secrets.write(cluster)
        paths = list(tmp_path.glob("*/data-keys*"))
        assert len(paths) == 4
        for path in paths:
            path.unlink()
        wait_for("the key files", lambda: all(path.exists() for path in paths))
    with running(tmp_path, config) as cluster:
        secrets.assert_whole(cluster)


@pytest.mark.parametrize("lost", ["file", "header"])
def test_no_key_is_removed_while_that_of_an_sst_is_unknown(tmp_path, lost):
    secrets, key, log = Secrets(), key_file(tmp_path, "master"), tmp_path / "node.log"
    with running(tmp_path, settings(key=key)) as cluster:
        secrets.write(cluster)
        os.kill(cluster.stores[0].pid, signal.SIGTERM)
        os.waitid(os.P_PID, cluster.stores[0].pid, os.WEXITED | os.WNOWAIT)
    path = max(tmp_path.rglob("*.sst"), key=lambda path: path.stat().st_size)
    away = path.rename(tmp_path / "away")
    if lost == "header":
        path.write_bytes(b"\0" + away.read_bytes()[1:])
    with running(tmp_path, settings(key=key, period="1s")):
        wait_for("an attempt to remove keys", lambda: "unused data key" in log.read_text())
        assert "missing or damaged" in log.read_text() and "removed an unused" not in log.read_text()
    away.rename(path)
    with running(tmp_path, settings(key=key)) as cluster:
        secrets.assert_whole(cluster)


def test_flipped_bits_in_encrypted_ssts_are_repaired(start, folder, tmp_path):
    secrets = Secrets()
    config = SMALL_LOG + settings(key=key_file(tmp_path, "master")) + 'basalt.scrub-interval = "1s"\n'
    with start("encrypted-flips", nodes=3, config=config, keeps_data=True) as cluster:
        settle(cluster)
        secrets.write(cluster, 200)
        Ctl(cluster.pd_address)("consistency", "--all")
    flipped = []
    # The key's ID in the header on one node, and a data block on another.
    for node, offset in ("node-1", 13), ("node-2", 50_000):
        path = max((folder / "encrypted-flips" / "data" / node).rglob("*.sst"), key=lambda path: path.stat().st_size)
        content = bytearray(path.read_bytes())
        content[offset] ^= 2
        path.write_bytes(content)
        flipped.append(path)
    with start("encrypted-flips", nodes=3, config=config) as cluster:
        wait_for("the repairs", lambda: not any(path.exists() for path in flipped))
        secrets.assert_whole(cluster)
        wait_for("equal replicas", lambda: Ctl(cluster.pd_address).run("consistency", "--all").returncode == 0)


@pytest.mark.parametrize("archive", sorted(path.name for path in RELEASED.glob("*-v[12].tar.xz")))
def test_released_data_is_encrypted_in_place(folder, start, tmp_path, archive):
    name, mode = f"encrypted-{archive}", archive.split(".")[0][-2:]
    data = folder / name / "data"
    data.mkdir(parents=True)
    subprocess.run(["tar", "-C", data, "-xf", RELEASED / archive], check=True)
    keys = [(mark + b"\0\0\0%08d" % number, number) for mark in (b"r", b"x") for number in range(400)]
    markers = [b"kept in PD", *(expected(*key)[:20] for key in (keys[1], keys[399], keys[402], keys[799]))]
    # An archive that is already encrypted has the key of the fixtures.
    assert bool(leaks(data, *markers)) != (data / "pd" / "data-keys").exists()
    config = CONFIGS[mode].replace("[storage]\n", "[storage]\nreserve-space = 0\n")
    config = settings(key=key_file(tmp_path, "master", FIXTURE_KEY)) + config
    with start(name, api_version=kv.V2 if mode == "v2" else kv.V1, nodes=3, cores=2, config=config) as cluster:
        wait_until_encrypted(cluster)
        now = cluster.timestamps(1)
        for key, number in keys:
            request = kv.RawGetRequest(key=key) if key.startswith(b"r") else get(key, now)
            assert ask(cluster, key, request).value == expected(key, number), key
        assert b"kept in PD" in etcd(cluster, "Range", b"/released")
        assert leaks(data, *markers) == []
