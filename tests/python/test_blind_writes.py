"""Optimistic puts check for conflicts without a seek for each key."""

from client.answers import committed
from client.calls import prewrite, put
from client.patience import wait_for

SEEKS = "basalt_core_engine_seeks_total"


def test_overwrites_stop_seeking_and_still_meet_conflicts_from_before_a_restart(start, key):
    rows, times = {key + b"%04d" % number: b"value" for number in range(100)}, iter(range(10, 100_000, 10))
    contested = key + b"0050"

    def seeks_of_an_overwrite(client, rows):
        before, start_ts = client.store.metric(SEEKS), next(times)
        committed(client, start_ts, start_ts + 1, rows)
        return client.store.metric(SEEKS) - before

    def conflicts(client, start_ts):
        errors = client.ask(prewrite(start_ts, *(put(name) for name in rows))).errors
        return [error.conflict.key for error in errors]

    with start("blind", cores=1, keeps_data=True) as cluster:
        client = cluster.client(key)
        committed(client, 1, 2, rows)
        wait_for("a prewrite without seeks", lambda: seeks_of_an_overwrite(client, rows) < 10)
        start_ts = next(times)
        committed(client, start_ts + 1, start_ts + 2, {contested: b"newer"})
        assert conflicts(client, start_ts) == [contested]
    with start("blind", cores=1) as cluster:
        client, others = cluster.client(key), {name + b"+": value for name, value in rows.items()}
        seeks_of_an_overwrite(client, others)
        wait_for("a prewrite without seeks", lambda: seeks_of_an_overwrite(client, others) < 10)
        assert conflicts(client, start_ts) == [contested]
