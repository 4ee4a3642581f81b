"""Raw keys beside transactions: a swap's answer, and values that expire. `tests/wire` has the rest."""

import pytest

from client.answers import abort_of, is_empty
from client.calls import get, prewrite, put
from client.patience import wait_for
from client.protos import kv


def swap(key, value, **fields):
    return kv.RawCASRequest(key=key, value=value, **fields)


def test_a_swap_of_nothing_writes(client, key):
    answer = client.ask(swap(key, b"v", previous_not_exist=True))
    assert answer == kv.RawCASResponse(succeed=True, previous_not_exist=True)
    assert client.ask(kv.RawGetRequest(key=key)) == kv.RawGetResponse(value=b"v")


def test_a_swap_of_another_value_says_which_one_is_there(client, key):
    assert is_empty(client.ask(kv.RawPutRequest(key=key, value=b"v")))
    for fields in ({"previous_value": b"w"}, {"previous_not_exist": True}):
        assert client.ask(swap(key, b"x", **fields)) == kv.RawCASResponse(previous_value=b"v")
    assert client.ask(swap(key, b"x", previous_value=b"v")) == kv.RawCASResponse(succeed=True, previous_value=b"v")


def test_a_swap_with_delete_removes_only_the_expected_value(client, key):
    absent = kv.RawCASResponse(succeed=True, previous_not_exist=True)
    assert client.ask(swap(key, b"x", previous_not_exist=True, delete=True)) == absent
    assert client.ask(swap(key, b"v", previous_not_exist=True)) == absent
    assert client.ask(swap(key, b"", previous_value=b"w", delete=True)) == kv.RawCASResponse(previous_value=b"v")
    assert client.ask(swap(key, b"x", previous_value=b"v", delete=True, ttl=1)).succeed
    assert client.ask(kv.RawGetRequest(key=key)).not_found


def test_a_time_to_live_needs_a_store_that_has_it(client, key):
    answer = client.ask(kv.RawPutRequest(key=key, value=b"v", ttl=1))
    assert "ttl is not enabled" in answer.error


@pytest.fixture(scope="module")
def expiring(start):
    """One node whose raw values may expire."""
    with start("ttl", config="[storage]\nenable-ttl = true\n") as cluster:
        yield cluster


def test_a_value_expires(expiring, key):
    client = expiring.client(key)
    assert is_empty(client.ask(kv.RawPutRequest(key=key, value=b"v", ttl=1)))
    expired = kv.RawGetResponse(not_found=True)
    wait_for("it to expire", lambda: client.ask(kv.RawGetRequest(key=key)) == expired, 10)
    assert client.ask(kv.RawScanRequest(start_key=key, end_key=key + b"\xff", limit=9)) == kv.RawScanResponse()


def test_a_store_whose_values_expire_has_no_transactions(expiring, key):
    client = expiring.client(key)
    for version in (kv.V1, kv.V1TTL, kv.V2):
        abort_of(client.using(api_version=version).ask(prewrite(10, put(key))), "ApiVersionNotMatched")
        abort_of(client.using(api_version=version).ask(get(key, 10)), "ApiVersionNotMatched")
