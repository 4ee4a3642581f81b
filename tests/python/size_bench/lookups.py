"""The cost of an index lookup that is pushed down, against that of the two requests that it replaces."""

import itertools
import random
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from client.answers import committed
from client.calls import scan
from client.protos import _load

from .testbed import Testbed
from .versions import compare

coprocessor, tipb = _load(["coprocessor_pb2", "tipb_pb2"])

STORED_ROWS, READ_ROWS, DAG, TABLE = 200_000, 100, 103, 1
BIGINT, VARCHAR = 8, 15


def ordered(number: int) -> bytes:
    return (number + (1 << 63)).to_bytes(8, "big")


ENTRIES, ROWS = b"t" + ordered(TABLE) + b"_i" + ordered(1) + b"\3", b"t" + ordered(TABLE) + b"_r"
# A row of version 2 with 100 bytes in column 3.
ROW = b"\x80\0\1\0\0\0\3\x64\0" + bytes(100)
HANDLE = {"column_id": 1, "tp": BIGINT, "pk_handle": True}
INDEX_SCAN = {"tp": "TypeIndexScan", "idx_scan": {"columns": [{"column_id": 2, "tp": BIGINT}, HANDLE]}}
COLUMNS = [HANDLE, {"column_id": 3, "tp": VARCHAR, "collation": -63}]
TABLE_SCAN = {"tp": "TypeTableScan", "tbl_scan": {"table_id": TABLE, "columns": COLUMNS}}
LOOKUP = {"tp": "TypeIndexLookUp", "index_lookup": {"index_handle_offsets": [1]}}


def plan(*executors: dict[str, Any], **fields: Any) -> bytes:
    request = tipb.DAGRequest(executors=executors, output_offsets=[0, 1], encode_type="TypeChunk", **fields)
    return bytes(request.SerializeToString())


def run(stack: ExitStack, root: Path, rounds: int = 5) -> None:
    bed = Testbed(stack, root, root / "node")
    client, timestamps, prng = bed.cluster.client(ROWS), itertools.count(10, 10), random.Random(1)
    # The entry at each position names a random row.
    handles = prng.sample(range(STORED_ROWS), STORED_ROWS)
    for first in range(0, STORED_ROWS, 2500):
        part, start_ts = range(first, first + 2500), next(timestamps)
        entries = {ENTRIES + ordered(at) + b"\3" + ordered(handles[at]): b"0" for at in part}
        committed(client, start_ts, start_ts + 1, entries | {ROWS + ordered(handle): ROW for handle in part})
    bed.cluster.split(ROWS, ROWS)
    # A node flushes its memtables when it stops.
    bed.stop()
    bed.start()
    for key in (ENTRIES, ROWS + ordered(0)):
        bed.ask(key, scan(key, key + b"\0", next(timestamps)))
    index, table = bed.cluster.client(ENTRIES), bed.cluster.client(ROWS + ordered(0))

    def ask(at: Any, data: bytes, ranges: list[tuple[bytes, bytes]], keys: int) -> None:
        listed = [{"start": start, "end": end} for start, end in ranges]
        request = coprocessor.Request(tp=DAG, data=data, start_ts=next(timestamps), ranges=listed)
        response = at.store.stub.Coprocessor(at.filled(request), timeout=20)
        assert response.exec_details_v2.scan_detail_v2.processed_versions == keys, response

    def entries_from(first: int) -> list[tuple[bytes, bytes]]:
        return [(ENTRIES + ordered(first), ENTRIES + ordered(first + READ_ROWS))]

    channel = {"executor_idx": 2, "output_offsets": [1]}
    pushed_plan = plan({**INDEX_SCAN, "parent_idx": 2}, TABLE_SCAN, LOOKUP, intermediate_output_channels=[channel])
    index_plan, table_plan = plan(INDEX_SCAN), plan(TABLE_SCAN)

    def pushed() -> None:
        ask(index, pushed_plan, entries_from(prng.randrange(STORED_ROWS - READ_ROWS)), 2 * READ_ROWS)

    def separate() -> None:
        first = prng.randrange(STORED_ROWS - READ_ROWS)
        ask(index, index_plan, entries_from(first), READ_ROWS)
        rows = [(ROWS + ordered(row), ROWS + ordered(row + 1)) for row in sorted(handles[first : first + READ_ROWS])]
        ask(table, table_plan, rows, READ_ROWS)

    compare(bed, {"pushed lookup": pushed, "two requests": separate}, rounds, 1000)
