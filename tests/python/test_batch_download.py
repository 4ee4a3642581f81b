"""What current BR needs to restore a compacted log: downloads of several files, and limits that it sets meanwhile."""

import json
import os
import random
import urllib.error
import urllib.request
from collections import defaultdict

import grpc
import pytest
from client.answers import records, stored, values_of
from client.calls import scan
from client.cluster import CALL_SECONDS
from client.codec import encoded
from client.patience import wait_for
from client.protos import ImportStub, encryptionpb, kv, sst
from client.replicas import CONFIG, settle
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

OLD = b"old/"
SECRET = bytes(range(16))
KINDS = {b"P": kv.Put, b"D": kv.Del, b"L": kv.Lock, b"R": kv.Rollback}
LONG = 40_000
"""With values of this size, a merge takes several steps, and its result is too large for an ordinary write."""


@pytest.fixture(scope="module")
def cluster(start):
    with start("batch-download", nodes=3, config=CONFIG + 'basalt.gc-life-time = "0s"\n') as cluster:
        settle(cluster)
        yield cluster


def version(key, ts):
    return encoded(key) + (2**64 - 1 - ts).to_bytes(8, "big")


def record(kind, start_ts, value=b""):
    """A write record. `start_ts` is below 128."""
    return kind + bytes([start_ts]) + (b"v" + bytes([len(value)]) + value if 0 < len(value) < 256 else b"")


def modified_at(path):
    """A node may remove the file of an earlier test at any time."""
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0


class Files:
    """Encrypted backup files, and the requests that restore their keys under another prefix."""

    def __init__(self, cluster, data, directory, prefix):
        self.cluster, self.data, self.directory, self.prefix = cluster, data, directory, prefix
        self.client = cluster.client(prefix)
        self.metas = {}

    def meta(self, cf, **fields):
        region = {"region_id": self.client.context.region_id, "region_epoch": self.client.context.region_epoch}
        bounds = {"start": self.prefix, "end": self.prefix + b"\xff"}
        return sst.SSTMeta(uuid=os.urandom(16), cf_name=cf, range=bounds, **region, **fields)

    def add(self, cf, entries):
        """A node builds the SST: under API V1, a raw import stores keys and values as they are."""
        batch = {"pairs": [{"key": key, "value": value} for key, value in sorted(entries.items())]}
        requests = [sst.RawWriteRequest(meta=self.meta("default")), sst.RawWriteRequest(batch=batch)]
        ImportStub(self.client.store.channel).RawWrite(iter(requests), timeout=CALL_SECONDS)
        staged = max(self.data.glob("*/import/*.sst"), key=modified_at).parent
        plain = max(staged.glob("*.sst"), key=lambda path: int(path.stem)).read_bytes()
        name, iv = f"{len(self.metas)}_{cf}.sst", os.urandom(16)
        (self.directory / name).write_bytes(Cipher(algorithms.AES(SECRET), modes.CTR(iv)).encryptor().update(plain))
        self.metas[name] = self.meta(cf, length=len(plain), cipher_iv=iv)
        return name

    def request(self, *cfs, **rule):
        ssts = {name: meta for name, meta in self.metas.items() if meta.cf_name in cfs}
        return sst.DownloadRequest(
            sst=next(iter(ssts.values())),
            ssts=ssts,
            rewrite_rule={"old_key_prefix": OLD, "new_key_prefix": self.prefix, **rule},
            storage_backend={"local": {"path": str(self.directory)}},
            cipher_info={"cipher_type": encryptionpb.AES128_CTR, "cipher_key": SECRET},
            request_type=sst.Keyspace,
        )

    def download(self, method, request):
        """The response on which all replicas agree. Each gets the call twice at once, as after a retry."""
        stubs = [getattr(ImportStub(store.channel), method) for store in self.cluster.stores]
        calls = [stub.future(request, timeout=4 * CALL_SECONDS) for stub in stubs * 2]
        first, *others = (call.result() for call in calls)
        assert all(other == first for other in others)
        return first

    def ingest(self, *metas):
        request = sst.MultiIngestRequest(context=self.client.context, ssts=metas)
        return ImportStub(self.client.store.channel).MultiIngest(request, timeout=CALL_SECONDS)

    def read(self, ts):
        """The values at `ts`, on which all replicas agree."""
        region, request = self.cluster.place(self.prefix).region, scan(self.prefix, self.prefix + b"\xff", ts, 1000)
        clients = [self.cluster.client_of(region, peer).using(replica_read=True) for peer in region.peers]
        first, *others = (values_of(client.ask(request).pairs) for client in clients)
        assert all(other == first for other in others)
        return first


@pytest.fixture
def files(cluster, folder, tmp_path, key):
    return Files(cluster, folder / "batch-download/data", tmp_path, key)


def add_history(files):
    """Scatters versions over more files than a node opens at once, some of them twice.

    Returns each key's versions, newest first: kind, start and commit timestamp, and value.
    """
    chance, history, contents = random.Random(1), {}, defaultdict(dict)

    def scatter(cf, key, value):
        for number in chance.sample(range(20), chance.randint(1, 2)):
            contents[cf, number][key] = value

    for name in (b"%02d" % number for number in range(50)):
        history[files.prefix + name] = versions = []
        for commit_ts in sorted(chance.sample(range(20, 120, 10), 6), reverse=True):
            kind, start_ts = chance.choice([b"P"] * 5 + [b"D", b"L", b"R"]), commit_ts - 7
            value = chance.randbytes(chance.choice([9, LONG, LONG])) if kind == b"P" else b""
            start_ts = commit_ts if kind == b"R" else start_ts
            versions.append((KINDS[kind], start_ts, commit_ts, value))
            scatter("write", version(OLD + name, commit_ts), record(kind, start_ts, value))
            if len(value) == LONG:
                scatter("default", version(OLD + name, start_ts), value)
    for (cf, _), entries in contents.items():
        files.add(cf, entries)
    return history


def newest_changes(history, first, last):
    def is_change(kind, commit_ts):
        return kind in (kv.Put, kv.Del) and first <= commit_ts <= last

    changes = {key: [it for it in versions if is_change(it[0], it[2])] for key, versions in history.items()}
    return {key: versions[0] for key, versions in changes.items() if versions}


def values(changes):
    return {key: value for key, (kind, _, _, value) in changes.items() if kind == kv.Put}


def test_overlapping_files_are_staged_as_one(files):
    history = add_history(files)
    requests = [files.request(cf, ignore_after_timestamp=100) for cf in ("default", "write")]
    responses = [files.download("BatchDownload", request) for request in requests]
    assert [response.error.message for response in responses] == ["", ""]
    kept = {key: [it[:3] for it in versions if it[2] <= 100] for key, versions in history.items()}
    first, last = min(kept), max(kept)
    assert responses[1].range == sst.Range(
        start=version(first, kept[first][0][2]), end=version(last, kept[last][-1][2])
    )
    assert files.ingest(*(request.sst for request in requests)) == sst.IngestResponse()
    assert {key: records(files.client, key) for key in kept} == kept
    for ts in 55, 1000:
        assert files.read(ts) == values(newest_changes(history, 0, min(ts, 100)))


def test_only_the_newest_version_of_the_period_and_its_value_are_staged(files):
    history = add_history(files)
    request = files.request("default", "write", ignore_before_timestamp=80, ignore_after_timestamp=100)
    response, changes = files.download("BatchDownloadLatestMVCC", request), newest_changes(history, 80, 100)
    assert (response.error.message, [meta.cf_name for meta in response.ssts]) == ("", ["write", "default"])
    # Some key has no such version, some is deleted, and some long value has a timestamp before the period.
    cases = {(kind, start_ts, len(value)) for kind, start_ts, _, value in changes.values()}
    assert len(changes) < len(history) and {(kv.Del, 93, 0), (kv.Put, 73, LONG)} <= cases
    assert files.ingest(*response.ssts) == sst.IngestResponse()
    assert files.read(1000) == values(changes)
    for key in history:
        expected = [changes[key]] if key in changes else []
        assert records(files.client, key) == [it[:3] for it in expected]
        assert len(stored(files.client, key).values) == sum(len(it[3]) == LONG for it in expected)


@pytest.mark.parametrize("method", ["BatchDownload", "BatchDownloadLatestMVCC"])
def test_the_values_of_equal_keys_decide_which_entry_stays(files, method):
    commit, rollback, removal = record(b"P", 5, b"v"), record(b"R", 10), b""
    pairs = {b"a": (commit, rollback), b"b": (rollback, commit), b"c": (commit, removal), b"d": (removal, rollback)}
    names = [files.add("write", {version(OLD + key, 10): two[at] for key, two in pairs.items()}) for at in (0, 1)]
    request = files.request("write")
    # The range is that of all files together.
    request.sst.range.end = request.ssts[names[0]].range.end = files.prefix + b"b"
    response = files.download(method, request)
    assert response.range == sst.Range(start=version(files.prefix + b"a", 10), end=version(files.prefix + b"b", 10))
    assert files.ingest(request.sst) == sst.IngestResponse()
    assert files.read(10) == {files.prefix + b"a": b"v", files.prefix + b"b": b"v"}
    assert files.download(method, files.request("write", ignore_after_timestamp=9)) == sst.DownloadResponse(
        is_empty=True
    )


def test_bad_requests_and_files_stage_nothing(files):
    name = files.add("write", {version(OLD + b"a", 10): record(b"P", 5), version(OLD + b"b", 10): record(b"P", 5)})
    files.add("default", {version(OLD + b"a", 5): b"long", version(OLD + b"b", 4): b"long"})
    stub = ImportStub(files.client.store.channel)

    def error(method, request, **changes):
        request.sst.uuid = b"never staged ..."
        request.MergeFrom(sst.DownloadRequest(**changes))
        return method(request, timeout=CALL_SECONDS).error.message

    both, latest = (stub.BatchDownload, stub.BatchDownloadLatestMVCC), stub.BatchDownloadLatestMVCC
    assert "BatchDownload" in error(stub.Download, files.request("write"))
    single = sst.DownloadRequest(sst=files.metas[name], name=name)
    assert "sorted_rewrite_rules" in error(stub.Download, single, sorted_rewrite_rules=[{}])
    for method in both:
        # BR asks in this way whether a store has the call.
        assert "no files" in method(sst.DownloadRequest(), timeout=CALL_SECONDS).error.message
        assert "sorted_rewrite_rules" in error(method, files.request("write"), sorted_rewrite_rules=[{}])
        assert "another region" in error(method, files.request("write"), sst={"region_id": 12345})
        assert "column family" in error(method, files.request("write"), ssts={"x": files.meta("lock")})
        missing = {"missing": files.metas[name]}
        assert "NotFound" in error(method, files.request("write"), ssts=missing)
        wrong_key = error(method, files.request("write"), cipher_info={"cipher_key": bytes(16)})
        assert name in wrong_key and "encryption key is wrong" in wrong_key
    many = dict.fromkeys(map(str, range(4096)), files.metas[name])
    assert "at most 4096 files" in error(latest, files.request("write"), ssts=many)
    assert "another column family" in error(stub.BatchDownload, files.request("write", "default"))
    assert "file of the write CF" in error(latest, files.request("default"))
    assert "new_timestamp" in error(latest, files.request("write", new_timestamp=20))
    for cfs in ["write"], ["write", "default"]:
        assert "has the value of the write record" in error(latest, files.request(*cfs))
    for cf in "write", "default":
        meta = files.meta(cf)
        meta.uuid = b"never staged ..."
        assert files.ingest(meta).error.HasField("stale_command")


def test_a_slow_task_holds_downloads_back_until_its_limit_expires(files):
    files.add("write", {version(OLD + b"a", 10): record(b"D", 5)})
    stub, request = ImportStub(files.client.store.channel), files.request("write")

    def set_limit(task, rate, seconds):
        limit = sst.SetDownloadSpeedLimitRequest(task_id=task, speed_limit=rate, ttl_seconds=seconds)
        stub.SetDownloadSpeedLimit(limit, timeout=CALL_SECONDS)

    def is_quick():
        try:
            return not stub.BatchDownload(request, timeout=2).error.message
        except grpc.RpcError:
            return False

    set_limit("slow", 1, 3600)
    set_limit("fast", 1 << 30, 3600)
    set_limit("", 0, 0)
    assert not is_quick()
    set_limit("slow", 1, 1)
    wait_for("the limit to expire", is_quick)


@pytest.mark.parametrize("name", ["AddForcePartitionRange", "RemoveForcePartitionRange"])
def test_forced_partitions_get_the_status_that_br_tolerates(cluster, name):
    with pytest.raises(grpc.RpcError) as failed:
        cluster.stores[0].channel.unary_unary(f"/import_sstpb.ImportSST/{name}")(b"", timeout=CALL_SECONDS)
    assert failed.value.code() == grpc.StatusCode.UNIMPLEMENTED


def test_br_reads_and_raises_the_limits_of_the_compaction_debt(cluster):
    url, key = f"{cluster.stores[0].status}/config", "{}-pending-compaction-bytes-limit".format

    def limits():
        with urllib.request.urlopen(url, timeout=CALL_SECONDS) as response:
            section = json.load(response)["storage"]["flow-control"]
        return section[key("soft")], section[key("hard")]

    def set_limit(kind, size):
        body = json.dumps({f"storage.flow-control.{key(kind)}": size}).encode()
        urllib.request.urlopen(url, body, timeout=CALL_SECONDS).close()

    with pytest.raises(urllib.error.HTTPError, match="400"):
        set_limit("soft", "2TiB")
    assert limits() == ("196608MiB", "1048576MiB")
    set_limit("hard", "4TiB")
    set_limit("soft", "2TiB")
    assert limits() == ("2097152MiB", "4194304MiB")
