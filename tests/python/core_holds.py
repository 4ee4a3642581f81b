"""The benchmark of `make measure WHAT=core-holds`: the longest poll of a core under very large requests.

Polls are timed by the wall clock, which preemption can only lengthen. The least of several rounds is therefore the best
bound on their CPU time.
"""

import os
import re
import statistics
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from client.batch import ask_in_batch
from client.cluster import CALL_SECONDS, Cluster
from client.process import dev
from client.protos import ImportStub, _load, kv, sst

from client import calls

coprocessor, tipb = _load(["coprocessor_pb2", "tipb_pb2"])

ROUNDS = int(os.environ.get("ROUNDS", "5"))
# Writes of so many keys about fill a Raft entry, and reads a message of the same size.
RAW_KEYS, TXN_KEYS, READ_KEYS, RANGES = 120_000, 60_000, 480_000, 200_000
CONFIG = 'storage.api-version = 2\ncoprocessor.region-split-size = "20GiB"\ncoprocessor.region-split-keys = 900000000\n'
DAG = 103


def numbered(prefix, count):
    return [prefix + b"%0*d" % (16 - len(prefix), number) for number in range(count)]


def ranges_of(keys):
    return [kv.KeyRange(start_key=key, end_key=key + b"\0") for key in keys]


def raw_requests(prefix):
    keys, wide = numbered(prefix, RAW_KEYS), numbered(prefix + b"w", 200)
    pairs = [kv.KvPair(key=key, value=b"v") for key in keys]
    yield "RawBatchPut", kv.RawBatchPutRequest(pairs=pairs)
    yield "RawBatchPut for CAS", kv.RawBatchPutRequest(pairs=pairs, for_cas=True)
    yield "RawBatchGet", kv.RawBatchGetRequest(keys=numbered(prefix, READ_KEYS))
    yield "RawScan", kv.RawScanRequest(start_key=prefix, end_key=prefix + b"a", limit=RAW_KEYS)
    yield "RawBatchScan", kv.RawBatchScanRequest(ranges=ranges_of(keys), each_limit=1)
    yield "RawChecksum", kv.RawChecksumRequest(ranges=ranges_of(keys[:10_000]))
    yield "BatchCommands", [kv.RawGetRequest(key=key) for key in keys[:50_000]]
    yield "RawBatchDelete", kv.RawBatchDeleteRequest(keys=keys)
    yield "RawPut, 8 MB", kv.RawPutRequest(key=prefix, value=bytes(8_000_000))
    yield "RawGet, 8 MB", kv.RawGetRequest(key=prefix)
    yield "RawCAS, 8 MB", kv.RawCASRequest(key=prefix, value=bytes(8_000_000), previous_value=bytes(8_000_000))
    yield "RawBatchPut, 200 MiB", kv.RawBatchPutRequest(pairs=[kv.KvPair(key=k, value=bytes(1 << 20)) for k in wide])
    yield "RawBatchGet, 200 MiB", kv.RawBatchGetRequest(keys=wide)
    yield "RawBatchScan, 200 MiB", kv.RawBatchScanRequest(ranges=ranges_of(wide), each_limit=1)
    backwards = kv.RawScanRequest(start_key=wide[-1], end_key=wide[0], reverse=True, key_only=True, limit=len(wide))
    yield "RawScan, keys of 200 MiB", backwards
    yield "BatchCommands, 200 MiB", [kv.RawGetRequest(key=key) for key in wide]


def txn_requests(prefix, now):
    keys = numbered(prefix, TXN_KEYS)
    puts = [calls.put(key) for key in keys]
    yield "Prewrite", calls.prewrite(start := now(), *puts)
    yield "ScanLock", calls.scan_lock(now(), prefix, prefix + b"a")
    yield "ResolveLock, many txns", calls.resolve_many(dict.fromkeys(range(1, RANGES), 0))
    yield "Commit", calls.commit(start, now(), *keys)
    yield "Prewrite, 1PC", calls.prewrite(now(), *puts, try_one_pc=True)
    yield "Prewrite, async", calls.prewrite(start := now(), *puts, use_async_commit=True)
    yield "CheckSecondaryLocks", calls.check_secondaries(start, *keys)
    yield "BatchRollback", calls.batch_rollback(start, *keys)
    yield "PessimisticLock", calls.pessimistic_lock(start := now(), start, *keys)
    yield "PessimisticRollback", calls.pessimistic_rollback(start, start, *keys)
    yield "Flush", calls.flush(start := now(), 1, *puts)
    yield "BufferBatchGet", calls.buffer_batch_get(start, *keys)
    yield "ResolveLock", calls.resolve(start, now(), *keys)
    yield "BatchGet", calls.batch_get(numbered(prefix, READ_KEYS), now())
    yield "Scan", calls.scan(prefix, prefix + b"a", now(), limit=TXN_KEYS)
    absent = numbered(prefix + b"t", RANGES)
    yield "ReadIndex", kv.ReadIndexRequest(start_ts=now(), ranges=ranges_of(absent))
    scan = tipb.Executor(tbl_scan=tipb.TableScan(columns=[tipb.ColumnInfo(column_id=2, tp=8)]))
    plan = tipb.DAGRequest(executors=[scan], output_offsets=[0]).SerializeToString()
    ranges = [coprocessor.KeyRange(start=key, end=key + b"\0") for key in absent]
    yield "Coprocessor", coprocessor.Request(tp=DAG, data=plan, start_ts=now(), ranges=ranges)
    yield "Import Write", sst.WriteBatch(commit_ts=now(), pairs=[sst.Pair(key=key, value=b"v") for key in absent])


def send(client, request):
    context = client.context
    if isinstance(request, list):
        return ask_in_batch(client.store, map(client.filled, request))[-1]
    if isinstance(request, coprocessor.Request):
        return client.store.stub.Coprocessor(client.filled(request), timeout=CALL_SECONDS)
    if isinstance(request, sst.WriteBatch):
        meta = sst.SSTMeta(uuid=os.urandom(16), region_id=context.region_id, region_epoch=context.region_epoch)
        meta.api_version = context.api_version
        stream = iter([sst.WriteRequest(meta=meta), sst.WriteRequest(batch=request)])
        return ImportStub(client.store.channel).Write(stream, timeout=CALL_SECONDS)
    return client.ask(request)


def run_round(folder):
    """Yields each request's name and longest poll in milliseconds, on a new node. Polls below 1 ms count as that."""
    with dev(folder, config=CONFIG) as about, (folder / "log").open() as log:
        cluster, raw, txn = Cluster(about, kv.V2), b"r\0\0\0", b"x\0\0\0"
        for prefix, requests in (txn, txn_requests(txn, lambda: cluster.timestamps(1))), (raw, raw_requests(raw)):
            for name, request in requests:
                log.read()
                response = send(cluster.client(prefix), request)
                errors = [str(value)[:300] for field, value in response.ListFields() if "error" in field.name]
                assert not errors, (name, errors)
                # A pipelined lock is applied after its response.
                time.sleep(0.3)
                yield name, max(map(int, re.findall(r"held_us=(\d+)", log.read())), default=1000) / 1000
        cluster.close()


def main():
    os.environ["BASALT_LOG"] = "info,executor::runtime::watchdog=debug"
    holds = defaultdict(list)
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory(prefix="basalt-core-holds-") as folder:
            for name, millis in run_round(Path(folder)):
                holds[name].append(millis)
    print(f"{'Longest poll, ms':24}{'least':>8}{'median':>8}")
    for name, rounds in holds.items():
        print(f"{name:24}{min(rounds):8.1f}{statistics.median(rounds):8.1f}")


if __name__ == "__main__":
    main()
