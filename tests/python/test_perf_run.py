"""`basalt perf run` with a user's own load."""

import json
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest
from client.patience import wait_for
from client.process import binary, stopped
from client.protos import kv

from client import calls

RAW_KEY = b"benchkey" + (7).to_bytes(8, "big")
TXN_KEY = b"txnkey-a" + (7).to_bytes(8, "big")


def command(cluster, words):
    defaults = [flag for flag in ("--seconds=1", "--keys=40", "--in-flight=8") if flag.partition("=")[0] not in words]
    return [binary(), "perf", "run", "--pd", cluster.pd_address, *defaults, *words.split()]


def run(cluster, tmp_path, words):
    subprocess.run(command(cluster, f"{words} --json={tmp_path / 'result'}"), check=True, timeout=120)
    return json.loads((tmp_path / "result").read_text())


def refusal(cluster, words):
    done = subprocess.run(command(cluster, words), capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 1, done
    return done.stderr


def test_a_raw_mix_writes_values_of_the_given_size_and_deletes_only_its_own_keys(start, tmp_path):
    with start("perf-raw") as cluster:
        others = [b"benchkey", RAW_KEY + b"!", b"benchkeyboard123"]
        for key in others:
            cluster.client(key).ask(kv.RawPutRequest(key=key, value=b"v"))
        result = run(cluster, tmp_path, "mixed --value-bytes=1500000 --distribution=zipfian --keys=8")
        assert len(cluster.client(RAW_KEY).ask(kv.RawGetRequest(key=RAW_KEY)).value) == 1_500_000
        assert (result["read_percent"], result["distribution"]) == (50, "zipfian")
        assert "--value-bytes that were loaded" in refusal(cluster, "get --no-load --keys=8")
        split = kv.SplitRegionRequest(split_keys=[RAW_KEY], is_raw_kv=True)
        regions = cluster.client(RAW_KEY).ask(split).regions
        result = run(cluster, tmp_path, "mixed --read-percent=100 --keys=9000 --clean-up")
        assert result["read_latency_micros"] == result["latency_micros"] and result["write_latency_micros"] is None
        scans = [cluster.client_of(r).ask(kv.RawScanRequest(start_key=r.start_key, limit=10)) for r in regions]
        assert [pair.key for scan in scans for pair in scan.kvs] == others


def test_a_transactional_mix_runs_after_the_locks_of_an_interrupted_run_are_cleaned_up(start, tmp_path):
    with start("perf-txn") as cluster:
        others = [b"txnkey-a", TXN_KEY + b"!", b"txnkey-account12", b"txnkey-ct_r12345678", b"zebra"]
        ts = cluster.timestamps(2)
        cluster.client(b"").ask(calls.prewrite(ts, *map(calls.put, others)))
        cluster.client(b"").ask(calls.commit(ts, ts + 1, *others))
        cluster.client(TXN_KEY).ask(calls.prewrite(cluster.timestamps(1), calls.put(TXN_KEY)))
        assert "--clean-up" in refusal(cluster, "txn-mixed")
        assert "deleted" in refusal(cluster, "txn-mixed --clean-up")
        result = run(cluster, tmp_path, "txn-mixed --value-bytes=100000 --distribution=zipfian")
        assert result["read_latency_micros"]["p50"] > 0 and result["write_latency_micros"]["p50"] > 0
        assert len(cluster.client(TXN_KEY).ask(calls.get(TXN_KEY, calls.MAX)).value) == 100_000
        run(cluster, tmp_path, "pushdown --clean-up")
        firsts = b"", b"txnkey-a", b"txnkey-b", b"txnkey-c"
        scans = [cluster.client(first).ask(calls.scan(first, b"", calls.MAX)) for first in firsts]
        assert [pair.key for scan in scans for pair in scan.pairs] == others


def has_name(thread, name):
    with suppress(OSError):
        return (thread / "comm").read_text().strip() == name


def wait_for_measurement(generator):
    threads = Path(f"/proc/{generator.pid}/task")
    wait_for("the measurement", lambda: any(has_name(thread, "pauses") for thread in threads.iterdir()))


def test_an_interrupted_run_still_cleans_up(start):
    with start("perf-interrupt") as cluster:
        for number in signal.SIGINT, signal.SIGTERM:
            words = "mixed --rate=200 --seconds=8 --clean-up"
            with subprocess.Popen(command(cluster, words), stderr=subprocess.PIPE, text=True) as generator:
                wait_for_measurement(generator)
                generator.send_signal(number)
                errors = generator.communicate(timeout=60)[1]
            assert generator.returncode == 1 and "deleted 40 keys" in errors and "interrupted" in errors
            assert not cluster.client(RAW_KEY).ask(kv.RawScanRequest(limit=1)).kvs


def test_a_pause_of_the_generator_is_reported_and_stays_in_the_latency(start, tmp_path):
    with start("perf-pause") as cluster:
        words = f"put --no-load --rate=100 --seconds=4 --json={tmp_path / 'result'}"
        with subprocess.Popen(command(cluster, words)) as generator:
            wait_for_measurement(generator)
            time.sleep(1)
            with stopped(generator.pid):
                time.sleep(0.5)
        assert generator.returncode == 0
    result = json.loads((tmp_path / "result").read_text())
    assert result["host_pauses"]["longest_micros"] > 400_000 and result["latency_micros"]["max"] > 400_000


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("get --read-percent=10", "mixed or txn-mixed"),
        ("pushdown --value-bytes=10", "fixed size"),
        ("scan --value-bytes=1000000", "--in-flight 10 or less"),
        # Two ranges of 128 such values make 1 GiB.
        ("txn-mixed --value-bytes=4194304 --in-flight=129", "--keys must be"),
        ("get --json=/", "failed to write /"),
        ("txn-mixed --keys=10", "at least --in-flight"),
    ],
)
def test_flags_that_cannot_be_honoured_are_refused(words, advice):
    command = [binary(), "perf", "run", "--pd=127.0.0.1:1", *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1 and advice in done.stderr
