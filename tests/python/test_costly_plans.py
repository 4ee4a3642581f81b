"""Coprocessor plans that take long for a single row, or are large."""

import struct

from client.answers import committed, region_error
from client.metering import FREQUENT_REPORTS, Subscriber
from client.patience import wait_for
from client.protos import _load

coprocessor, tipb = _load(["coprocessor_pb2", "tipb_pb2"])

DAG, SELECTION = 103, 2
INT_CONSTANT, STRING_CONSTANT, FUNCTION, LIKE = 1, 5, 10000, 4310
BIGINT, VARCHAR = {"tp": 8, "collate": -46}, {"tp": 15, "collate": -46}
ROW_KEY = b"t\x80" + bytes(7) + b"_r\x80" + bytes(7)
RANGES = [{"start": b"t", "end": b"u"}]


def where_like(text, pattern):
    args = [tipb.Expr(tp=STRING_CONSTANT, val=value, field_type=VARCHAR) for value in (text, pattern)]
    args.append(tipb.Expr(tp=INT_CONSTANT, val=struct.pack(">Q", (1 << 63) + ord("\\")), field_type=BIGINT))
    like = tipb.Expr(tp=FUNCTION, sig=LIKE, field_type=BIGINT, children=[arg.SerializeToString() for arg in args])
    scan = tipb.Executor(tbl_scan={"columns": [{"column_id": 2, "tp": BIGINT["tp"]}]})
    selection = tipb.Executor(tp=SELECTION, selection={"conditions": [like]})
    plan = tipb.DAGRequest(executors=[scan, selection], output_offsets=[0]).SerializeToString()
    return coprocessor.Request(tp=DAG, data=plan, start_ts=20, ranges=RANGES)


def test_a_deadline_interrupts_the_match_of_one_row(start):
    """The whole match would take a trillion steps."""
    with start("interrupted") as cluster:
        client = cluster.client(ROW_KEY)
        committed(client, 10, 15, {ROW_KEY: b"\x08\x04\x08\x02"})
        request = client.filled(where_like(b"a" * 3_000_000, b"%" + b"a_" * 250_000 + b"b%"))
        request.context.max_execution_duration_ms = 1000
        response = client.store.stub.Coprocessor(request, timeout=20)
        assert "deadline" in region_error(response, "server_is_busy").server_is_busy.reason
        wait_for("the job to end", lambda: client.store.metric("basalt_core_blocking_queued") == 0)


def test_metering_shows_the_match_of_one_row_while_it_runs(start):
    with start("metered-row", config=FREQUENT_REPORTS) as cluster, Subscriber(cluster.stores[0]) as subscriber:
        client = cluster.client(ROW_KEY)
        committed(client, 10, 15, {ROW_KEY: b"\x08\x04\x08\x02"})
        wait_for("the first record", lambda: subscriber.items[b""])
        request = where_like(b"a" * 3_000_000, b"%" + b"a_" * 250_000 + b"b%")
        call = client.store.stub.Coprocessor.future(client.using(resource_group_tag=b"row").filled(request), timeout=30)
        wait_for("its time", lambda: subscriber.total(b"row", "cpu_time_ms") > 1000 or call.done())
        assert call.cancel()


def test_a_store_batch_copies_a_large_plan_only_a_few_times(start):
    with start("large-plan") as cluster:
        client = cluster.client(ROW_KEY)
        request, at = client.filled(where_like(bytes(300_000), b"a")), client.context
        for task in range(10):
            request.tasks.add(
                task_id=task, region_id=at.region_id, region_epoch=at.region_epoch, peer=at.peer, ranges=RANGES
            )
        response = client.store.stub.Coprocessor(request, timeout=20)
        assert [task.task_id for task in response.batch_responses] == [0, 1, 2]
