"""Fields of requests that the protocol files omit."""

import grpc
import pytest
from client.calls import get
from client.patience import wait_for
from client.protos import kv, tikv

METRIC = "basalt_unknown_fields_total"
UNKNOWN = b"\xa0\x06\x01"  # The field 100, with the value 1
TRACE_ID, KEYSPACE_IDENTITY = b"\x0a\x04\xa2\x02\x01x", b"\x0a\x05\xb2\x02\x02\x08\x01"  # In a context


def extended(client, request, fields):
    """Python keeps the fields that it does not know, and sends them."""
    filled = client.filled(request)
    filled.MergeFromString(fields)
    return filled


def test_unknown_fields_are_served_counted_and_logged_once(start, folder):
    with start("unknown-fields") as cluster:
        client = cluster.client(b"k")
        stub, put = client.store.stub, extended(client, kv.RawPutRequest(key=b"k", value=b"v"), UNKNOWN)
        raw_get = extended(client, kv.RawGetRequest(key=b"k"), UNKNOWN)
        assert stub.KvGet(extended(client, get(b"x", 5), TRACE_ID), timeout=20).not_found
        assert client.store.metric(METRIC) == 0

        assert stub.RawPut(put, timeout=20) == kv.RawPutResponse()
        assert stub.RawGet(raw_get, timeout=20).value == b"v"
        assert client.store.metric(METRIC) == 2

        # Puts and gets in a batch have decoders of their own.
        requests = [{"RawPut": put}] * 3 + [{"RawGet": raw_get}] * 3
        batch = tikv.BatchCommandsRequest(requests=requests, request_ids=range(6))
        batch.MergeFromString(UNKNOWN)
        responses = [one for part in stub.BatchCommands(iter([batch]), timeout=20) for one in part.responses]
        assert sorted(response.RawGet.value for response in responses) == [b""] * 3 + [b"v"] * 3
        assert client.store.metric(METRIC) == 9

        def warnings():
            lines = (folder / "unknown-fields" / "log").read_text().splitlines()
            return [line for line in lines if "does not know" in line]

        wait_for("the warnings", lambda: len(warnings()) >= 3)
        names = ("RawPutRequest", "RawGetRequest", "BatchCommandsRequest")
        assert [name in line and "100" in line for name, line in zip(names, warnings(), strict=True)] == [True] * 3


def test_a_refused_field_fails_by_name(client, key):
    stub, put = client.store.stub, extended(client, kv.RawPutRequest(key=key, value=b"v"), KEYSPACE_IDENTITY)
    refusal = "keyspace_identity of kvrpcpb.Context is refused: API V3"
    with pytest.raises(grpc.RpcError, match=refusal):
        stub.RawPut(put, timeout=20)
    batch = tikv.BatchCommandsRequest(requests=[{"RawPut": put}] * 2, request_ids=[1, 2])
    responses = [one for part in stub.BatchCommands(iter([batch]), timeout=20) for one in part.responses]
    assert [refusal in response.RawPut.region_error.message for response in responses] == [True, True]
    assert client.ask(kv.RawGetRequest(key=key)).not_found
