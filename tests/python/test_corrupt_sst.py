"""Corrupt SSTs in real RocksDB: a bad sector, the error that clients get, and the bound on level 0."""

import os
import subprocess

import pytest
from client.answers import is_empty
from client.patience import wait_for
from client.protos import kv
from test_health import verdicts

KEYS = [b"key-%03d" % number for number in range(64)]
MARK = os.urandom(4096)
MARKED_KEY = KEYS[32]

BAD_SECTOR = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>
static int fails(int fd, off_t start, size_t len) {
  struct stat file;
  if (start > OFFSET || start + len <= OFFSET || fstat(fd, &file)) return 0;
  if (file.st_ino != INODE || file.st_mtim.tv_sec != 1) return 0;
  errno = EIO;
  return 1;
}
ssize_t pread64(int fd, void *buffer, size_t len, off_t start) {
  return fails(fd, start, len) ? -1 : syscall(SYS_pread64, fd, buffer, len, start);
}
ssize_t preadv2(int fd, const struct iovec *parts, int count, off_t start, int flags) {
  return fails(fd, start, parts->iov_len) ? -1 : syscall(SYS_preadv2, fd, parts, count, start, 0, flags);
}
"""


def batch_put():
    pairs = [kv.KvPair(key=key, value=MARK if key == MARKED_KEY else os.urandom(4096)) for key in KEYS]
    return kv.RawBatchPutRequest(pairs=pairs)


def client_at(cluster, store):
    region = cluster.place(MARKED_KEY).region
    return cluster.client_of(region, next(peer for peer in region.peers if peer.store_id == store.id))


def reads_mark(client):
    return client.ask(kv.RawGetRequest(key=MARKED_KEY)).value == MARK


def flip_bit(path, offset):
    content = bytearray(path.read_bytes())
    content[offset] ^= 2
    path.write_bytes(content)


def flushed_mark(start, folder, name, nodes):
    """Fills and stops a cluster. Returns the first node's SST with the marked value, and an offset in that value."""
    with start(name, nodes=nodes, keeps_data=True) as cluster:
        wait_for("all voters", lambda: [peer.role for peer in cluster.place(b"").region.peers] == [0] * nodes)
        wait_for("the write", lambda: is_empty(cluster.client(b"").ask(batch_put())))
        wait_for("its apply", lambda: reads_mark(client_at(cluster, cluster.stores[0]).using(replica_read=True)))
    found = ((path, path.read_bytes().find(MARK[100:132])) for path in sorted((folder / name).rglob("*.sst")))
    return next((path, offset) for path, offset in found if offset >= 0)


def test_a_bad_sector_is_a_region_error_and_is_repaired(start, folder, monkeypatch):
    path, offset = flushed_mark(start, folder, "sector", 3)
    # A later file may reuse the inode, but has another time.
    os.utime(path, (1, 1))
    library, defines = folder / "bad_sector.so", [f"-DINODE={path.stat().st_ino}", f"-DOFFSET={offset}"]
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library, *defines], input=BAD_SECTOR.encode(), check=True
    )
    monkeypatch.setenv("LD_PRELOAD", str(library))
    with start("sector", nodes=3) as cluster:
        client = client_at(cluster, cluster.stores[0]).using(replica_read=True)

        def is_repaired():
            response = client.ask(kv.RawGetRequest(key=MARKED_KEY))
            assert response.value == MARK or response.HasField("region_error"), response
            return response.value == MARK and not path.exists()

        wait_for("the repair", is_repaired)


def test_writes_stop_when_a_corrupt_sst_lets_level_0_reach_its_limit(start, folder):
    path, offset = flushed_mark(start, folder, "backlog", 1)
    flip_bit(path, offset)
    config = 'storage.flow-control.l0-files-threshold = 5\nbasalt.flush-min-size = "1MiB"\n'
    with start("backlog", config=config) as cluster:
        client = cluster.client(b"")
        reasons = (client.ask(batch_put()).region_error.server_is_busy.reason for _ in range(2000))
        wait_for("a refusal", lambda: "corrupt SST" in next(reasons))
        assert client.ask(kv.RawGetRequest(key=KEYS[0])).value


def test_a_node_starts_with_a_corrupt_sst_that_rocksdb_does_not_name(start, folder):
    path, _ = flushed_mark(start, folder, "properties", 1)
    # This puts the names of the table's properties out of order.
    flip_bit(path, path.read_bytes().rindex(b"column.family.id"))
    with start("properties") as cluster:
        wait_for("the scrub", lambda: cluster.stores[0].metric("basalt_shard_corrupt_ranges") == 1)
        wait_for("the finding", lambda: all("store-corrupt" in kinds for kinds in verdicts(cluster.pd_address)))


def test_a_node_does_not_start_with_a_corrupt_manifest(start, folder):
    path, _ = flushed_mark(start, folder, "manifest", 1)
    manifest = max(path.parent.glob("MANIFEST-*"))
    flip_bit(manifest, manifest.read_bytes().rindex(b"FileChecksumCrc32c"))
    with pytest.raises(RuntimeError, match="checksum mismatch"), start("manifest"):
        pass
