"""Backups in a bucket that retains its files, and a restore into a cluster that is too small."""

import os
import signal
import time

import pytest
from client.backups import fails, failure_of, random_pairs, read, running, succeeds, within, write
from client.calls import prewrite, put
from client.patience import wait_for
from client.protos import kv
from client.s3 import Bucket
from test_log_backup import logged_moment

MIB = 1 << 20
SMALL = """
raftstore.capacity = "64MiB"
storage.reserve-space = "16MiB"
basalt.log-segment-size = "512KiB"
"""


@pytest.fixture(scope="module")
def cluster(start):
    with start("backup-limits") as cluster:
        yield cluster


@pytest.fixture
def bucket():
    with Bucket() as bucket:
        bucket.retains = True
        yield bucket


def fill(cluster, prefix, regions, values, value_bytes):
    pairs = {}
    for start in (prefix + b"%02d" % number for number in range(regions)):
        cluster.split(start, start)
        pairs |= {start + b"%02d" % number: os.urandom(value_bytes) for number in range(values)}
    write(cluster, pairs)
    return pairs


def test_a_backup_resumes_from_a_numbered_checkpoint(cluster, key, bucket):
    pairs, flags = fill(cluster, key, 12, 1, MIB), ["-s", bucket.url("full"), *within(key)]
    with running(cluster, "backup", *flags, "--rate-limit", "1MiB") as backup:
        # The first pieces may be empty.
        wait_for(
            "a numbered checkpoint with a file",
            lambda: any(b".sst" in data for name, data in bucket.files.copy().items() if "backup.checkpoint." in name),
        )
        backup.send_signal(signal.SIGINT)
        failure_of(backup)
    earlier = {name for name in bucket.files if name.endswith(".sst")}
    assert "resuming" in succeeds(cluster, "backup", *flags)["messages"]
    assert any(name.removeprefix("full/").encode() in bucket.files["full/backupmeta"] for name in earlier)
    write(cluster, dict.fromkeys(pairs))
    succeeds(cluster, "restore", *flags)
    assert read(cluster, key) == pairs


def test_a_log_advances_and_restores_without_replacing_a_file(start, bucket):
    with start("retained-log") as cluster:
        before, later, log = random_pairs(b"a", 3), random_pairs(b"b", 3), bucket.url("log")
        write(cluster, before)
        succeeds(cluster, "backup", "log", "start", "-s", log, "--flush-interval", "1s")
        succeeds(cluster, "backup", "-s", bucket.url("full"))
        for pair in later.items():
            write(cluster, dict([pair]))
            moment = logged_moment(cluster)
        succeeds(cluster, "backup", "log", "update", "-s", log)
        succeeds(cluster, "backup", "log", "stop")
    assert "cannot delete" in fails(None, "backup", "log", "truncate", "-s", log, "--until", moment)
    assert sum(name.startswith("log/v1/basalt/at-") for name in bucket.files) in (1, 2)
    with start("retained-log-target") as target:
        succeeds(target, "restore", "-s", bucket.url("full"), "--log", log, "--to", "latest")
        assert read(target, b"") == before | later


def test_a_restore_that_does_not_fit_leaves_free_space_for_other_writes(cluster, start, key, tmp_path):
    fill(cluster, key, 8, 8, MIB)
    succeeds(cluster, "backup", "-s", tmp_path, *within(key))
    with start("small-target", config=SMALL) as target:
        assert "DiskSpaceNotEnough" in fails(target, "restore", "-s", tmp_path)
        # The disk's level follows the ingested files within seconds.
        for number in range(10):
            time.sleep(0.5)
            answer = target.client(b"").ask(prewrite(target.timestamps(1), put(b"!%d" % number)))
            assert answer == kv.PrewriteResponse()


def test_a_restore_that_fits_when_it_is_compressed_is_not_refused(cluster, start, key, tmp_path):
    pairs = {key + b"%03d" % number: bytes(MIB) for number in range(80)}
    write(cluster, pairs)
    succeeds(cluster, "backup", "-s", tmp_path, *within(key))
    with start("compressing-target", config=SMALL) as target:
        summary = succeeds(target, "restore", "-s", tmp_path)
        assert summary["verified_ranges"] == summary["ranges"] > 0
