"""A node with a budget of 2 GiB and more data than that: a cold start, cold gets, and updates under GC."""

import os
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from client.protos import ImportStub, pdpb, sst

from client import calls

from .testbed import Testbed, cpu_seconds, proc_value

CONFIG = 'memory-usage-limit = "2GiB"\n'
# Each table is one region of 240 MB. Its rows have sysbench's size and one index, and only the even ids exist.
TABLE_BYTES, ROWS, BATCH, VALUE_BYTES = 240 * 10**6, 820_000, 10_000, 190
PLACEHOLDER = b"<table id"
GETS = 20_000
UPDATES_PER_TRANSACTION = 200
GC_LAG_MS = 10_000
# GC waits for a tenth of garbage in a region, which updates all over 30 GB would not reach in 20 minutes.
UPDATED_TABLES = 12


def table_prefix(table):
    return b"t" + (2**63 + table).to_bytes(8, "big")


def row_key(prefix, row):
    return prefix + b"_r" + (2**63 + row).to_bytes(8, "big")


def value():
    return os.urandom(VALUE_BYTES // 2).hex().encode()


def table_template(commit_ts, rows):
    """Returns the encoded import requests of a table whose prefix is `PLACEHOLDER`."""
    index, requests = PLACEHOLDER + b"_i" + (2**63 + 1).to_bytes(8, "big"), []
    for pair in (
        lambda n: sst.Pair(key=index + b"\3" + n.to_bytes(8, "big") + b"\3\x80\0\0\0\0" + os.urandom(3), value=b"0"),
        lambda n: sst.Pair(key=row_key(PLACEHOLDER, 2 * n), value=value()),
    ):
        for first in range(0, rows, BATCH):
            batch = sst.WriteBatch(commit_ts=commit_ts, pairs=map(pair, range(first, first + BATCH)))
            requests.append(sst.WriteRequest(batch=batch).SerializeToString())
    return requests


def load(bed, prefixes, rows=ROWS):
    bed.cluster.http("config", {"merge-schedule-limit": 0})
    bed.cluster.split(b"", *prefixes)
    template = table_template(bed.cluster.timestamps(1), rows)
    write = bed.store.channel.stream_unary("/import_sstpb.ImportSST/Write", None, sst.WriteResponse.FromString)

    def load_table(prefix):
        context = bed.cluster.client(prefix).context
        meta = sst.SSTMeta(uuid=os.urandom(16), region_id=context.region_id, region_epoch=context.region_epoch)
        batches = [request.replace(PLACEHOLDER, prefix) for request in template]
        staged = write(iter([sst.WriteRequest(meta=meta).SerializeToString(), *batches]), timeout=600)
        request = sst.MultiIngestRequest(context=context, ssts=staged.metas)
        response = ImportStub(bed.store.channel).MultiIngest(request, timeout=600)
        assert not response.HasField("error"), response

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(load_table, prefixes))


def evict(bed):
    files = list(bed.data.rglob("*.sst"))
    for path in files:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return files


def cold_start(bed):
    bed.stop()
    files, started = evict(bed), time.monotonic()
    bed.start()
    took = time.monotonic() - started
    cached = subprocess.run(["fincore", "-bno", "RES", *files], capture_output=True, check=False).stdout.split()
    print(f"start: {took:.1f} s, {sum(map(int, cached)) / len(cached) / 1024:.0f} KiB each from {len(cached)} SSTs")


def get(bed, prefixes, is_absent):
    clients, ts = [(prefix, bed.cluster.client(prefix)) for prefix in prefixes], bed.cluster.timestamps(1)
    evict(bed)
    blocks, cpu = bed.metric("core_engine_page_cache_reads_total"), cpu_seconds(bed.store.pid)
    for _ in range(GETS // 20):
        keys = [(row_key(p, 2 * random.randrange(ROWS) + is_absent), c) for p, c in random.choices(clients, k=20)]
        for call in [client.begin(calls.get(key, ts)) for key, client in keys]:
            assert call.result().not_found if is_absent else call.result().value, call.result()
    blocks, cpu = bed.metric("core_engine_page_cache_reads_total") - blocks, cpu_seconds(bed.store.pid) - cpu
    print(f"{'absent' if is_absent else 'present'}: {blocks / GETS:.2f} blocks and {cpu / GETS * 1e6:.0f} µs a get")


def warm_up(bed, prefixes):
    """Reads one row in 500 at random, which leaves the block cache as a long run of random gets would."""
    for prefix in random.choices(prefixes, k=len(prefixes) * ROWS // 500 // 40):
        keys = [row_key(prefix, 2 * row) for row in random.sample(range(ROWS), 40)]
        bed.ask(prefix, calls.batch_get(keys, bed.cluster.timestamps(1)))


def update_for_a_minute(bed, prefixes):
    cluster, count, until = bed.cluster, 0, time.monotonic() + 60
    while time.monotonic() < until:
        prefix, ts = random.choice(prefixes), cluster.timestamps(1)
        rows = random.sample(range(ROWS), UPDATES_PER_TRANSACTION)
        puts = [calls.put(row_key(prefix, 2 * row), value()) for row in rows]
        assert bed.ask(prefix, calls.prewrite(ts, *puts, try_one_pc=True)).one_pc_commit_ts
        count += len(puts)
        if count % 20_000 == 0:
            request = pdpb.UpdateGCSafePointRequest(header=cluster.header, safe_point=ts - (GC_LAG_MS << 18))
            cluster.pd.UpdateGCSafePoint(request)
    return count


def update(bed, prefixes, minutes):
    def counters():
        return bed.metric("shard_measured_bytes_total"), proc_value(bed.store.pid, "io", "write_bytes")

    before, count = counters(), 0
    for minute in range(1, minutes + 1):
        with ThreadPoolExecutor(2) as pool:
            count += sum(pool.map(lambda first: update_for_a_minute(bed, prefixes[first::2]), range(2)))
        old = count - bed.metric("shard_gc_deleted_total") - bed.metric("shard_gc_filtered_total")
        written = count * (len(row_key(PLACEHOLDER, 0)) + VALUE_BYTES)
        scanned, stored = ((now - then) / written for now, then in zip(counters(), before, strict=True))
        print(f"minute {minute}: {count} updates, {old / ROWS / len(prefixes):.3f} old versions a row; ", end="")
        print(f"per byte written, {scanned:.3f} read for sizes and {stored:.1f} written to the disk", flush=True)


def run(stack, root, gigabytes=3, minutes=0):
    bed, started = Testbed(stack, root, root / "node", CONFIG), time.monotonic()
    prefixes = [table_prefix(100 + table) for table in range(gigabytes * 10**9 // TABLE_BYTES)]
    load(bed, prefixes)
    print(f"load: {time.monotonic() - started:.0f} s; peak {proc_value(bed.store.pid, 'status', 'VmHWM') >> 10} MiB")
    # A restart would repeat the size checks of the last tables.
    time.sleep(20)
    print(f"SSTs: {bed.metric('shard_sst_bytes')} bytes; read for sizes: {bed.metric('shard_measured_bytes_total')}")
    cold_start(bed)
    warm_up(bed, prefixes)
    for is_absent in (False, True):
        get(bed, prefixes, is_absent)
    update(bed, random.sample(prefixes, min(UPDATED_TABLES, len(prefixes))), minutes)
    print(f"peak memory since the start: {proc_value(bed.store.pid, 'status', 'VmHWM') >> 10} MiB")
