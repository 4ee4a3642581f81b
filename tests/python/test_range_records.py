"""Incremental backups and watches learn of the changes that leave no row."""

import json
import os

import pytest
from client.backups import ask, fails, read, succeeds, within, write
from client.cluster import CALL_SECONDS
from client.ctl import Ctl
from client.protos import ImportStub, kv, sst
from test_range_deletes import delete_range, watch


@pytest.fixture(scope="module")
def cluster(start):
    with start("range-records") as cluster:
        yield cluster


def destroy_range(cluster, start, end):
    assert not ask(cluster, start, kv.UnsafeDestroyRangeRequest(start_key=start, end_key=end)).error


def import_at(cluster, ts, pairs):
    client = cluster.client(min(pairs))
    stub, context = ImportStub(client.store.channel), client.context
    meta = sst.SSTMeta(uuid=os.urandom(16), region_id=context.region_id, region_epoch=context.region_epoch)
    batch = sst.WriteBatch(commit_ts=ts, pairs=[sst.Pair(key=key, value=value) for key, value in pairs.items()])
    staged = stub.Write(iter([sst.WriteRequest(meta=meta), sst.WriteRequest(batch=batch)]), timeout=CALL_SECONDS)
    request = sst.MultiIngestRequest(context=context, ssts=staged.metas)
    assert stub.MultiIngest(request, timeout=CALL_SECONDS) == sst.IngestResponse()


@pytest.mark.parametrize("remove", [delete_range, destroy_range])
def test_an_incremental_backup_fails_only_after_a_removal_in_its_range(cluster, tmp_path, remove):
    gone, kept = (f"{remove.__name__}/{name}/".encode() for name in ("gone", "kept"))
    write(cluster, {gone + b"1": b"v", kept + b"1": b"v"})
    words = "backup", "--mode", "txn", "--since-ts", cluster.timestamps(1)
    remove(cluster, gone, gone + b"9")
    assert "make a full backup" in fails(cluster, *words, *within(gone), "--storage", tmp_path / "refused")
    succeeds(cluster, *words, *within(kept), "--storage", tmp_path / "served")


@pytest.mark.parametrize("count", [1, 400])
def test_an_incremental_backup_has_an_import_with_an_older_timestamp(cluster, tmp_path, count):
    prefix, old = b"old-%d/" % count, cluster.timestamps(1)
    imported = {prefix + b"%03d" % number: os.urandom(4000) for number in range(count)}
    write(cluster, {prefix + b"own": b"v"})
    words = "backup", "--mode", "txn", *within(prefix), "--storage"
    since = succeeds(cluster, *words, tmp_path / "full")["backup_ts"]
    import_at(cluster, old, imported)
    succeeds(cluster, *words, tmp_path / "changes", "--since-ts", since)
    succeeds(cluster, "restore", "--replace", "--storage", tmp_path / "full")
    assert read(cluster, prefix) == {prefix + b"own": b"v"}
    succeeds(cluster, "restore", "--storage", tmp_path / "changes")
    assert read(cluster, prefix) == {prefix + b"own": b"v", **imported}


def test_a_watch_names_the_ranges_of_imports_and_destructions(cluster):
    old, since = cluster.timestamps(1), cluster.timestamps(1)
    import_at(cluster, old, {b"w/1": b"v", b"w/3": b"v"})
    destroy_range(cluster, b"w/5", b"x")
    lines = watch(cluster, since, "--txn", "w/", "w0")
    ranges = [(kind, one) for line in lines for kind, one in line.items() if kind.endswith("_range")]
    found = [(kind, one["start_key"], one["end_key"]) for kind, one in ranges]
    assert found == [("import_range", "w/1", "w/3\\x00"), ("destroy_range", "w/5", "w0")]


@pytest.mark.parametrize("remove", [delete_range, destroy_range])
def test_copies_of_a_moment_before_a_removal_say_what_they_lack(cluster, tmp_path, remove):
    prefix, since = f"past-{remove.__name__}/", cluster.timestamps(1)
    write(cluster, {f"{prefix}{number}".encode(): b"v" for number in (1, 5)})
    moment = cluster.timestamps(1)
    remove(cluster, f"{prefix}0".encode(), f"{prefix}3".encode())
    words = "backup", "--mode", "txn", *within(prefix.encode()), "--storage", tmp_path
    assert "with all its earlier versions" in fails(cluster, *words, "--backup-ts", moment)

    output = Ctl(cluster.pd_address, "--txn")("watch", f"--from={since}", f"--until={moment}", prefix, prefix + "9")
    lines = [json.loads(line) for line in output.splitlines()]
    assert [line["key"] for line in lines if "key" in line] == [f"{prefix}5"]
    assert [line["incomplete_range"]["end_key"] for line in lines if "incomplete_range" in line] == [f"{prefix}3"]
    assert [line.get("resolved_ts") for line in lines].index(str(moment)) == len(lines) - 1
