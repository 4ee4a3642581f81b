"""Calls as gRPC sees them: what is not served, whose cluster it is, deadlines."""

import grpc
import pytest

from client.answers import abort_of, is_empty, stored
from client.calls import get, pessimistic_lock, pessimistic_rollback, prewrite, put
from client.cluster import CALL_SECONDS, without_costs
from client.every import NAMES, requests
from client.protos import METHODS, HealthStub, health, kv

SERVED = {
    "KvGet KvScan KvPrewrite KvPessimisticLock KVPessimisticRollback KvTxnHeartBeat KvCheckTxnStatus",
    "KvCheckSecondaryLocks KvCommit KvCleanup KvBatchGet KvBatchRollback KvScanLock KvResolveLock KvDeleteRange",
    "RawGet RawBatchGet RawPut RawBatchPut RawDelete RawBatchDelete RawScan RawDeleteRange RawBatchScan RawGetKeyTTL",
    "RawCompareAndSwap RawChecksum RawCoprocessor UnsafeDestroyRange SplitRegion ReadIndex MvccGetByKey",
    "KvFlush KvBufferBatchGet BroadcastTxnStatus KvPrepareFlashbackToVersion KvFlashbackToVersion",
    "MvccGetByStartTs BatchCommands Raft BatchRaft Snapshot CheckLeader GetStoreSafeTS GetLockWaitInfo",
    "GetHealthFeedback Coprocessor",
}
OTHERS = [method.name for method in METHODS if method.name not in " ".join(SERVED).split()]


def status_of(call) -> "tuple[grpc.StatusCode, str]":
    with pytest.raises(grpc.RpcError) as failed:
        call()
    return failed.value.code(), failed.value.details()


@pytest.mark.parametrize("name", OTHERS)
def test_what_is_not_served_is_unimplemented(cluster, name):
    channel = cluster.stores[0].channel
    # Whatever the method takes and answers: no bytes are an empty message of any kind.
    call = channel.stream_stream(f"/tikvpb.Tikv/{name}")
    code, _ = status_of(lambda: next(call(iter([b""]), timeout=CALL_SECONDS)))
    assert code == grpc.StatusCode.UNIMPLEMENTED


def test_collection_on_demand_is_not_served(client):
    code, _ = status_of(lambda: client.ask(kv.GCRequest(safe_point=1)))
    assert code == grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize("name", NAMES)
def test_a_request_for_another_cluster_is_refused(cluster, client, key, name):
    foreign = client.using(cluster_id=cluster.id + 1)
    text = "the cluster id of the request does not match the TiKV cluster"
    status = status_of(lambda: foreign.ask(requests(key)[name]))
    assert status == (grpc.StatusCode.INVALID_ARGUMENT, text)
    assert stored(client, key) == kv.MvccInfo()


def test_a_request_that_names_the_cluster_is_served(cluster, client, key):
    assert is_empty(client.using(cluster_id=cluster.id).ask(prewrite(10, put(key))))


def test_calls_of_the_whole_store_know_their_cluster_too(cluster, client, key):
    foreign = kv.Context(cluster_id=cluster.id + 1)
    for request in (
        kv.UnsafeDestroyRangeRequest(context=foreign, start_key=key, end_key=key + b"\xff"),
        kv.GetLockWaitInfoRequest(context=foreign),
    ):
        code, _ = status_of(lambda request=request: client.store.ask(request))
        assert code == grpc.StatusCode.INVALID_ARGUMENT


def test_a_call_that_takes_too_long_ends_and_waits_no_more(client, key):
    assert is_empty(client.ask(pessimistic_lock(10, 10, key)))
    waiter = pessimistic_lock(11, 11, key, wait_timeout=60_000)
    try:
        # The server gives up in time with the lock that it met, or the client does.
        answer = without_costs(client.ask(waiter, timeout=0.2))
        assert [error.locked.key for error in answer.errors] == [key]
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    assert is_empty(client.ask(pessimistic_rollback(10, 10, key)))
    assert is_empty(client.ask(pessimistic_lock(12, 12, key)))


@pytest.mark.parametrize("version", [kv.V1TTL, kv.V2, 3])
@pytest.mark.parametrize("name", [name for name in NAMES if name not in ("KvScanLock", "SplitRegion", "ReadIndex")])
def test_a_request_of_another_version_is_refused(client, key, name, version):
    answer = client.using(api_version=version).ask(requests(key)[name])
    text = answer.error if isinstance(getattr(answer, "error", None), str) else abort_in(answer)
    assert "ApiVersionNotMatched" in text
    assert stored(client, key) == kv.MvccInfo()


def abort_in(answer) -> str:
    """The text of an answer that says it also in a pair, or in a failed result."""
    for also in ("pairs", "results"):
        if also in answer.DESCRIPTOR.fields_by_name:
            answer.ClearField(also)
    return abort_of(answer, "")


@pytest.mark.parametrize("version", [kv.V1, kv.V2, 3])
def test_locks_are_found_whatever_the_version(client, version):
    answer = client.using(api_version=version).ask(requests(b"")["KvScanLock"])
    assert not answer.HasField("error") and not answer.HasField("region_error")


def test_a_store_that_has_resolved_nothing_has_no_safe_timestamp(client):
    assert client.store.ask(kv.StoreSafeTSRequest()) == kv.StoreSafeTSResponse()


def test_the_store_says_how_it_feels(client):
    feedback = client.store.ask(kv.GetHealthFeedbackRequest()).health_feedback
    assert (feedback.store_id, feedback.slow_score) == (client.store.id, 1)
    answer = HealthStub(client.store.channel).Check(health.HealthCheckRequest(), timeout=CALL_SECONDS)
    assert answer.status == health.HealthCheckResponse.SERVING


def test_the_index_of_a_read_is_told(client):
    answer = client.ask(kv.ReadIndexRequest(start_ts=10))
    assert answer == kv.ReadIndexResponse(read_index=answer.read_index) and answer.read_index > 0


def test_a_request_of_an_unknown_command_leaves_the_connection(client, key):
    call = client.store.channel.unary_unary("/tikvpb.Tikv/NoSuch")
    assert status_of(lambda: call(b"", timeout=CALL_SECONDS))[0] == grpc.StatusCode.UNIMPLEMENTED
    assert client.ask(get(key, 10)) == kv.GetResponse(not_found=True)
