"""The cost of point-in-time restores."""

import os
import random
import subprocess
import time
from contextlib import ExitStack, contextmanager

from client.backups import ask, succeeds, write
from client.codec import encoded
from client.process import binary
from client.protos import ImportStub, kv, sst
from client.s3 import Bucket

from .testbed import Testbed, cpu_seconds, proc_value

V2 = "storage.api-version = 2"
BATCH = 2000


@contextmanager
def v2_node(root):
    root.mkdir()
    with ExitStack() as stack:
        bed = Testbed(stack, root, root / "node", V2)
        bed.cluster.api_version = kv.V2
        yield bed


def restore(bed, root, until=lambda: False):
    """Runs the command, and kills it once `until` holds. Returns its usage, and the node's CPU time."""
    words = ["restore", "--pd", bed.cluster.pd_address, "-s", root / "full", "--log", root / "log", "--to=latest"]
    before, process = cpu_seconds(bed.store.pid), subprocess.Popen([binary(), *words], stdout=subprocess.DEVNULL)
    while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
        time.sleep(0.05)
        if until():
            os.kill(process.pid, 9)
    assert ended[1] in (0, 9)
    return ended[2].ru_utime + ended[2].ru_stime, ended[2].ru_maxrss >> 10, cpu_seconds(bed.store.pid) - before


def replay(_, root, keys=600_000):
    """Logs raw keys with 100 random bytes each. Every file of the log has keys of the whole range."""
    batches = keys // BATCH

    def key(group, batch):
        return b"r\0\0\0%04d%08d" % (group, batch)

    with v2_node(root / "source") as bed:
        bed.cluster.http("config", {"merge-schedule-limit": 0})
        succeeds(bed.cluster, "backup", "log", "start", "-s", root / "log")
        succeeds(bed.cluster, "backup", "--mode=raw", "-s", root / "full")
        for batch in random.sample(range(batches), batches):
            rest = [{"key": key(group, batch), "value": os.urandom(100)} for group in range(BATCH)]
            while rest:
                end = bed.cluster.place(rest[0]["key"]).region.end_key or b"s"
                # The first eight bytes of a key are encoded as they are, so a bound's own group is sent by itself.
                count = max(1, sum(pair["key"][:8] < end[:8] for pair in rest))
                answer = bed.cluster.client(rest[0]["key"]).ask(kv.RawBatchPutRequest(pairs=rest[:count]))
                assert not answer.error
                rest = rest[0 if answer.HasField("region_error") else count :]
        succeeds(bed.cluster, "backup", "log", "stop")
    size = sum(file.stat().st_size for file in (root / "log").rglob("*.log")) / 2**20
    with v2_node(root / "whole") as bed:
        command, peak, node = restore(bed, root)
        entries = bed.metric("shard_applied_total")
    print(f"{size:.0f} MiB of log: {size / command:.0f} MiB per CPU second, {peak} MiB at most; the node {node:.1f} s")
    with v2_node(root / "killed") as bed:
        middle = key(BATCH // 2, 0)
        restore(bed, root, lambda: not ask(bed.cluster, middle, kv.RawGetRequest(key=middle)).not_found)
        before = bed.metric("shard_applied_total")
        again, _, node_again = restore(bed, root)
        print(f"after a kill: {(bed.metric('shard_applied_total') - before) / entries:.0%} of the Raft entries")
    share = (again + node_again) / (command + node)
    print(f"after a kill: {share:.0%} of the CPU time; command {again / command:.0%}, node {node_again / node:.0%}")


def old_log(stack, root, days=30):
    """Counts the requests for the 1,080 flushes of three nodes in an hour, before and after adding old names."""
    bed, bucket = Testbed(stack, root, root / "node"), stack.enter_context(Bucket())
    log, flush = bucket.url("log"), bed.store.channel.unary_unary("/logbackup.LogBackup/FlushNow")
    since = succeeds(bed.cluster, "backup", "log", "start", "-s", log)["start_ts"]
    succeeds(bed.cluster, "backup", "--mode=txn", "-s", root / "full")
    while bed.metric("log_backup_flushes_total") < 1080:
        write(bed.cluster, {b"key": bytes(70_000)})
        write(bed.cluster, {b"key": bytes(70_000)})
        flush(b"")
    succeeds(bed.cluster, "backup", "log", "stop")
    commands = {"status": (None, "backup", "log", "status", "-s", log)}
    commands["restore"] = bed.cluster, "restore", "-s", root / "full", "--log", log, "--to=latest", "--replace"
    for age in 0, days:
        bucket.add_history("log", since, age)
        for name, command in commands.items():
            bucket.requests.clear()
            succeeds(*command)
            print(f"{name} among {len(bucket.files)} files: {dict(bucket.requests)}")


def apply(stack, root, mebibytes=127):
    """Applies one part to 16 regions at once."""
    bed, starts = Testbed(stack, root, root / "node", cores=2), [b"k%02d" % number for number in range(16)]
    bed.cluster.http("config", {"merge-schedule-limit": 0})
    bed.cluster.split(b"k", *starts)
    with (root / "part").open("wb") as file:
        for row in range(mebibytes * 1024):
            for field in encoded(starts[row % 16] + b"%08d" % row) + (2**64 - 11).to_bytes(8, "big"), os.urandom(990):
                file.write(len(field).to_bytes(4, "little") + field)
    time.sleep(15)  # The new regions migrate between the cores.
    pid, size = bed.store.pid, (root / "part").stat().st_size
    read, memory, calls = proc_value(pid, "io", "rchar"), proc_value(pid, "status", "VmRSS"), []
    for start in starts:
        meta = {"name": "part", "length": size, "range_length": size, "cf": "default", "restore_ts": 100}
        meta |= {"start_key": encoded(start), "end_key": encoded(start + b"z")}
        request = sst.ApplyRequest(meta=meta, storage_backend={"local": {"path": str(root)}})
        calls.append(ImportStub(bed.store.channel).Apply.future(bed.cluster.client(start).filled(request), 300))
    assert not any(call.result().error.message for call in calls)
    read, memory = proc_value(pid, "io", "rchar") - read, proc_value(pid, "status", "VmHWM") - memory
    print(f"read {read >> 20} MiB for a part of {size >> 20} MiB; the node's memory rose by {memory >> 10} MiB")
