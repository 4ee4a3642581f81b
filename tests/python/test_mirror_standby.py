"""A standby refuses the writes of clients, also after failures, and serves them a consistent past."""

import shutil

import grpc
import pytest
from client.answers import is_empty, records, values_of
from client.backups import ask, fails, raw_read, raw_write, read, succeeds, write
from client.calls import MAX, commit, flush, get, pessimistic_lock, prepare_flashback, prewrite, put, scan
from client.mirrors import two_sites
from client.patience import wait_for
from client.protos import kv, sst
from test_import import ingest, new_file, stage

REFUSAL = "read-only standby"
TXN, RAW = b"x\0\0\0k", b"r\0\0\0k"


def refuses_writes(site):
    return REFUSAL in str(ask(site, b"k", prewrite(site.timestamps(1), put(b"k"))))


def test_every_kind_of_write_is_refused(tmp_path):
    with two_sites(tmp_path, kv.V2) as mirror:
        source, target = mirror.source, mirror.target
        write(source, {TXN: b"kept", b"x\0\0\0restored": b"v"})
        raw_write(source, {RAW: b"kept"})
        bounds = "--hex", "--start", b"x\0\0\0r".hex(), "--end", b"x\0\0\0s".hex()
        succeeds(source, "backup", "--mode", "txn", "--storage", tmp_path / "backup", *bounds)
        write(source, {b"x\0\0\0restored": None})
        with mirror.following():
            now = target.timestamps(1)
            for key, request in [
                (TXN, prewrite(now, put(TXN))),
                (TXN, prewrite(now, put(TXN), try_one_pc=True)),
                (TXN, prewrite(now, put(TXN), use_async_commit=True)),
                (TXN, pessimistic_lock(now, now, TXN)),
                (TXN, flush(now, 1, put(TXN))),
                (TXN, commit(now, now + 1, TXN)),
                (TXN, kv.DeleteRangeRequest(start_key=TXN, end_key=TXN + b"z")),
                (TXN, kv.UnsafeDestroyRangeRequest(start_key=TXN, end_key=TXN + b"z")),
                (TXN, prepare_flashback(now - 1, now, TXN, TXN + b"z")),
                (RAW, kv.RawPutRequest(key=RAW, value=b"v")),
                (RAW, kv.RawBatchPutRequest(pairs=[kv.KvPair(key=RAW, value=b"v")])),
                (RAW, kv.RawCASRequest(key=RAW, value=b"v", previous_value=b"kept")),
                (RAW, kv.RawDeleteRequest(key=RAW)),
                (RAW, kv.RawBatchDeleteRequest(keys=[RAW])),
                (RAW, kv.RawDeleteRangeRequest(start_key=RAW, end_key=RAW + b"z")),
            ]:
                answer = str(target.client(key).ask(request))
                assert REFUSAL in answer and source.pd_address in answer, request

            client = target.client(RAW)
            meta = new_file(client)
            try:
                stage(target.stores, meta, sst.RawWriteBatch(pairs=[sst.Pair(key=RAW, value=b"v")], ts=now))
                outcome = ingest(client, meta).result()
            except grpc.RpcError as error:
                outcome = error
            assert REFUSAL in str(outcome)
            assert "standby" in fails(target, "restore", "--storage", tmp_path / "backup")
            assert REFUSAL in target.ctl.error("put", "k", "v")

            mirror.catch_up()
            assert (read(target, b"x\0\0\0"), raw_read(target, [RAW])) == ({TXN: b"kept"}, {RAW: b"kept"})
            assert mirror("verify")["differing"] == 0


def test_a_half_committed_transaction_is_not_seen(mirror):
    source, target = mirror.source, mirror.target
    before, after = {b"k1": b"100", b"k2": b"0"}, {b"k1": b"40", b"k2": b"60"}
    source.split(b"", b"k2")
    write(source, before)
    with mirror.following():
        assert "raw writes under API V1" in ask(source, b"raw", kv.RawPutRequest(key=b"raw", value=b"v"), True).error
        start = source.timestamps(1)
        for key, value in after.items():
            assert is_empty(ask(source, key, prewrite(start, put(key, value), primary=b"k1", lock_ttl=600_000)))
        commit_ts = source.timestamps(1)
        assert not ask(source, b"k1", commit(start, commit_ts, b"k1")).HasField("error")

        def state():
            # The mirror may finish the transaction itself, so either state is right.
            found = read(target, b"k")
            assert found in (before, after)
            return found

        wait_for("the first row", lambda: len(records(target.client(b"k1"), b"k1")) == 2)
        state()
        assert not ask(source, b"k2", commit(start, commit_ts, b"k2")).HasField("error")
        wait_for("the whole transaction", lambda: state() == after)
        assert [ask(target, key, get(key, commit_ts - 1)).value for key in before] == list(before.values())

    write(source, {b"k1": b"later"})
    assert read(target, b"k") == after and ask(target, b"k1", get(b"k1", MAX)).value == b"40"
    assert target.client(b"k1").ask(get(b"k1", source.timestamps(1))).region_error.HasField("data_is_not_ready")


def test_a_node_that_restarts_without_pd_accepts_no_write(mirror):
    target = mirror.target
    write(mirror.source, {b"k": b"kept"})
    with mirror.following():
        client, request = target.client(b"k"), prewrite(mirror.source.timestamps(1), put(b"k"))
        target.kill()
        node = target.start_node()
        written = len(node.log.read_text())
        wait_for("the node to miss PD", lambda: target.pd_address in node.log.read_text()[written:])
        with pytest.raises(grpc.RpcError):
            client.ask(request, timeout=1)

        # This request is the first that the node gets, whenever it begins to serve.
        first = client.begin(request, wait_for_ready=True, timeout=120)
        target.start_pd()
        answer = first.result()
        assert REFUSAL in str(answer) or answer.HasField("region_error"), answer
        target.reconnect()
        assert refuses_writes(target)
        write(mirror.source, {b"k2": b"new"})
        mirror.catch_up()
        assert read(target, b"k") == {b"k": b"kept", b"k2": b"new"}


def test_a_standby_stays_one_when_its_pd_is_rebuilt(mirror):
    source, target = mirror.source, mirror.target
    write(source, {b"k1": b"1", b"k2": b"1"})
    with mirror.following():
        saved = target.root / "node" / "mirror-role.json"
        wait_for("the saved role", lambda: saved.exists() and '"role":"standby"' in saved.read_text())
    target.kill()
    write(source, {b"k1": None, b"k3": b"1"})
    shutil.rmtree(target.root / "pd")
    target.start_pd()
    target.ctl("recover-pd", "--data-dir", str(target.root / "node"), "--apply")
    assert "start its nodes, which restore it" in mirror("status")["summary"]
    target.start_node().ready()
    target.reconnect()
    assert refuses_writes(target)
    with mirror.running():
        mirror.catch_up()
        # The rebuilt PD's timestamps are a minute ahead of the frontier.
        assert values_of(ask(target, b"k", scan(b"k", b"l", MAX)).pairs) == {b"k2": b"1", b"k3": b"1"}
