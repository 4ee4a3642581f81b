"""A node converts timestamps by its machine's time zone rules, and refuses a request that has other rules."""

import struct

import pytest
from client.backups import write
from client.cluster import CALL_SECONDS
from client.protos import _load

coprocessor, tipb = _load(["coprocessor_pb2", "tipb_pb2"])

HOUR = 3600
ROW = b"t\x80\0\0\0\0\0\0\1_r\x80\0\0\0\0\0\0\1"
MIDNIGHT = ((2025 * 13 + 1) << 5 | 15) << 41
"""2025-01-15 00:00:00 as TiDB stores it."""
DAG, TIMESTAMP = 103, 7


def write_zone(path, hours):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"TZif" + bytes(16) + struct.pack(">6iiBB", 0, 0, 0, 0, 1, 4, hours * HOUR, 0, 0) + b"ABC\0")


@pytest.fixture(scope="module")
def zones(tmp_path_factory):
    zones = tmp_path_factory.mktemp("machine") / "zones"
    write_zone(zones / "Asia/Almaty", 6)
    write_zone(zones / "Own/Town", 3)
    write_zone(zones.parent / "outside", 1)
    (zones / "Text").write_text("no zone")
    return zones


@pytest.fixture(scope="module")
def node(start, zones):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZONEINFO", str(zones))
        patch.setenv("TZ", "Own/Town")
        with start("time-zones") as cluster:
            write(cluster, {ROW: b"\x08\x04\x04" + struct.pack(">Q", MIDNIGHT)})
            yield cluster


def local_hour(cluster, name, hours):
    """The hour of the stored timestamp in a zone, or the error. An offset of 0 is not sent."""
    scan = tipb.Executor(tbl_scan=tipb.TableScan(columns=[tipb.ColumnInfo(column_id=2, tp=TIMESTAMP)]))
    plan = tipb.DAGRequest(executors=[scan], output_offsets=[0], encode_type=tipb.TypeChunk)
    plan.time_zone_name, plan.time_zone_offset = name, hours * HOUR
    ranges = [coprocessor.KeyRange(start=ROW, end=b"u")]
    request = coprocessor.Request(tp=DAG, data=plan.SerializeToString(), start_ts=cluster.timestamps(1), ranges=ranges)
    client = cluster.client(ROW)
    answer = client.store.stub.Coprocessor(client.filled(request), timeout=CALL_SECONDS)
    if answer.other_error:
        return answer.other_error
    [chunk] = tipb.SelectResponse.FromString(answer.data).chunks
    return int.from_bytes(chunk.rows_data[-8:], "little") >> 36 & 31


def test_the_rules_are_those_of_the_machine(node):
    named = {"Asia/Almaty": 6, "posix/Own/Town": 3, "System": 3, "posix/Asia/Tokyo": 9, "UTC": 0, "": 4}
    assert {name: local_hour(node, name, hours) for name, hours in named.items()} == named
    assert local_hour(node, "Europe/Berlin", 0) == 1


def test_another_offset_is_refused_with_the_remedy(node):
    for name in "Asia/Almaty", "Europe/Berlin", "UTC":
        error = str(local_hour(node, name, 5))
        assert "18000 s in TiDB" in error and "same version of tzdata" in error


def test_a_starting_tidb_may_be_on_a_machine_in_another_zone(node):
    assert local_hour(node, "System", 8) == 8
    assert "out of range" in local_hour(node, "System", 24)


def test_only_zones_of_the_database_are_read(node, zones):
    outside = str(zones.parent / "outside")
    for name in "../outside", outside, f"posix/{outside}", "Asia", "Text", "posix/", "a\0", "a" * 5000:
        assert "unknown time zone" in local_hour(node, name, 1)
