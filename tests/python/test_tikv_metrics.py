"""The metrics that have TiKV's and PD's names follow known activity, and agree with the manual."""

import json
import os
import re
import resource
import signal
import subprocess
import time
import urllib.request
from pathlib import Path

import grpc
import pytest
from client.answers import is_empty
from client.calls import commit, pessimistic_lock, prewrite, put
from client.cluster import CALL_SECONDS, Cluster
from client.patience import wait_for
from client.process import ROOT, binary, dev
from client.protos import kv
from client.replicas import CONFIG, followers, settle

LEADERS = 'tikv_raftstore_region_count{type="leader"}'
PEERS = 'tikv_raftstore_region_count{type="region"}'


class Page:
    """One scrape."""

    def __init__(self, url: str):
        with urllib.request.urlopen(f"{url}/metrics", timeout=CALL_SECONDS) as response:
            lines = [line for line in response.read().decode().splitlines() if not line.startswith("#")]
        self.series = dict(line.rsplit(" ", 1) for line in lines)
        assert len(self.series) == len(lines), "a series appears twice"

    def select(self, selector: str) -> list:
        name, *labels = re.split("[{,]", selector.rstrip("}"))
        named = (series for series in self.series if series.partition("{")[0] == name)
        return [float(self.series[series]) for series in named if all(label in series for label in labels)]

    def __getitem__(self, selector: str) -> float:
        return sum(self.select(selector))


def node(cluster) -> Page:
    return Page(cluster.stores[0].status)


def pd(cluster) -> Page:
    return Page(f"http://{cluster.pd_address}")


@pytest.fixture(scope="module")
def cluster(start):
    """One node with four regions, on two shards."""
    config = CONFIG + 'raftstore.capacity = "2GiB"'
    with start("tikv-metrics", cores=min(2, len(os.sched_getaffinity(0))), config=config) as cluster:
        cluster.http("config", {"merge-schedule-limit": 0})
        cluster.split(b"", b"a", b"b", b"c")
        wait_for("regions on each shard", lambda: is_spread(node(cluster).select("basalt_shard_regions")))
        yield cluster


def is_spread(regions: list) -> bool:
    return sum(regions) == 4 and len(set(regions)) == 1


def test_the_shards_add_up_to_one_series(cluster):
    wait_for("four leaders", lambda: [node(cluster).series.get(name) for name in (LEADERS, PEERS)] == ["4", "4"])
    page = node(cluster)
    assert page.select("tikv_raftstore_leader_missing") == [0]
    for part in ["count", 'bucket{le="0.05"}']:
        total = page[f"basalt_shard_log_sync_duration_seconds_{part}"]
        assert page.select(f"tikv_raftstore_append_log_duration_seconds_{part}") == [total]
    shared = page.select("basalt_shard_block_cache_bytes")[:1]
    assert page.select('tikv_engine_block_cache_size_bytes{db="kv"}') == shared
    assert page.select('tikv_store_size_bytes{type="capacity"}') == [2 << 30]
    assert page['tikv_store_size_bytes{type="available"}'] == page["basalt_disk_available_bytes"]


def test_process_metrics_agree_with_the_kernel(cluster):
    def cpu_seconds(pid: int) -> float:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    for scrape, pid, prefix in [(node, cluster.stores[0].pid, "basalt"), (pd, cluster.pd_pid, "pd")]:
        before, page, after = cpu_seconds(pid), scrape(cluster), cpu_seconds(pid)
        # The kernel rounds both of its figures down to ticks.
        assert before <= page["process_cpu_seconds_total"] <= after + 0.03
        assert page["process_resident_memory_bytes"] == pytest.approx(page[f"{prefix}_memory_resident_bytes"], rel=0.5)
        assert page["process_max_fds"] == resource.prlimit(pid, resource.RLIMIT_NOFILE)[0]
        assert time.time() - 600 < page["process_start_time_seconds"] <= time.time()
        assert page["process_start_time_seconds"] == scrape(cluster)["process_start_time_seconds"]


def test_commands_and_their_failures_are_counted(cluster, client, key):
    before, ts = node(cluster), cluster.timestamps(3)
    assert is_empty(client.ask(prewrite(ts, put(key))))
    assert client.ask(pessimistic_lock(ts + 1, ts + 1, key, wait_timeout=100)).errors
    assert not client.ask(commit(ts, ts + 2, key)).HasField("error")
    assert client.using(region_id=1 << 40).ask(commit(ts, ts + 2, key)).region_error.HasField("region_not_found")
    with pytest.raises(grpc.RpcError):
        # The key has the wire type of an integer.
        client.store.channel.unary_unary("/tikvpb.Tikv/KvScan")(b"\x10\x01", timeout=CALL_SECONDS)
    after = node(cluster)
    expected = {
        'tikv_storage_command_total{type="prewrite"}': 1,
        'tikv_storage_command_total{type="commit"}': 2,
        'tikv_scheduler_command_duration_seconds_count{type="acquire_pessimistic_lock"}': 1,
        'tikv_scheduler_latch_wait_duration_seconds_bucket{type="prewrite",le="0.00005"}': 1,
        'tikv_scheduler_stage_total{type="commit",stage="snapshot_err"}': 1,
        "tikv_scheduler_contex_total": 0,
        'tikv_storage_engine_async_request_duration_seconds_count{type="snapshot"}': 3,
        'tikv_storage_engine_async_request_duration_seconds_count{type="write"}': 2,
        'tikv_storage_engine_async_request_total{status="err_region_not_found"}': 1,
        'tikv_grpc_msg_fail_total{type="kv_scan"}': 1,
    }
    assert {name: after[name] - before[name] for name in expected} == expected
    running = after['tikv_scheduler_command_duration_seconds_sum{type="acquire_pessimistic_lock"}']
    waiting = after['basalt_service_stage_duration_seconds_sum{stage="lock_wait"}']
    assert running + waiting <= after['tikv_grpc_msg_duration_seconds_sum{type="kv_pessimistic_lock"}'] + 1e-5


def test_a_large_value_shows_in_sizes_and_flow(cluster, client, key):
    size, before = 3 << 20, node(cluster)
    assert is_empty(client.ask(kv.RawPutRequest(key=key, value=os.urandom(size))))
    assert len(client.ask(kv.RawGetRequest(key=key)).value) == size
    flows = [f'tikv_engine_flow_bytes{{type="{kind}"}}' for kind in ("bytes_read", "bytes_written", "wal_file_bytes")]
    for name in [*flows, "tikv_region_written_bytes_sum"]:
        wait_for(name, lambda name=name: size <= node(cluster)[name] - before[name] < 2 * size)
    wait_for("the size of the CF", lambda: node(cluster)['tikv_engine_size_bytes{type="default"}'] >= size)
    page = node(cluster)
    assert page['tikv_engine_size_bytes{type="write"}'] < size
    assert page['tikv_raftstore_region_size_bucket{le="2097152"}'] < page["tikv_raftstore_region_size_count"]


def test_pd_follows_the_stores_and_its_settings(cluster):
    def shows(expected: dict) -> None:
        for name, value in expected.items():
            wait_for(f"{name} to be {value}", lambda name=name, value=value: pd(cluster).select(name) == [value])

    missing, low = 'pd_regions_status{type="miss-peer-region-count"}', 'pd_cluster_status{type="store_low_space_count"}'
    shows({'pd_cluster_status{type="leader_count"}': 4, 'pd_cluster_status{type="storage_capacity"}': 2 << 30})
    shows({'pd_scheduler_store_status{type="region_count"}': 4, "etcd_server_is_leader": 1})
    cluster.http("config", {"max-replicas": 3, "low-space-ratio": 0.0001})
    shows({missing: 4, missing.replace("-", "_"): 4, low: 1, 'pd_config_status{type="low-space-ratio"}': 0.0001})
    cluster.http("config", {"max-replicas": 1, "low-space-ratio": 0.999})
    shows({missing: 0, low: 0})
    cluster.timestamps(1)
    page = pd(cluster)
    assert page["pd_server_handle_tso_duration_seconds_count"] == page["pd_tso_requests_total"] > 0
    # One write may be in flight.
    assert page["pd_journal_records_total"] - page["etcd_disk_wal_fsync_duration_seconds_count"] in (0, 1)


def test_a_short_benchmark_reports_the_cpu_of_the_server(cluster, tmp_path):
    command = [binary(), "perf", "run", "pushdown", "--pd", cluster.pd_address, "--keys", "64", "--seconds", "1"]
    command.append("--allow-mixed")
    subprocess.run([*command, "--rate", "20", "--json", tmp_path / "result"], check=True, timeout=120)
    assert json.loads((tmp_path / "result").read_text())["server_cpus"] > 0
    assert node(cluster)['tikv_coprocessor_request_wait_seconds_count{req="select"}'] > 0


@pytest.fixture(scope="module")
def degraded(folder):
    """The pages of a leader, its follower and all PD members, after the third node was killed."""
    with dev(folder / "tikv-alerts", nodes=3, pds=3, config=CONFIG) as about:
        members = [f"http://{member['address']}" for member in about["pds"]]
        leading = wait_for("a PD leader", lambda: [url for url in members if Page(url)["pd_raft_is_leader"]])
        cluster = Cluster({**about, "pd": leading[0].removeprefix("http://")})
        settle(cluster)
        client = cluster.client(b"")
        follower, victim = followers(cluster, client)
        os.kill(victim.pid, signal.SIGKILL)

        def has_noticed() -> bool:
            ts = cluster.timestamps(1)
            client.ask(prewrite(ts, put(b"%d" % ts)))
            page = Page(client.store.status)
            lags = page['tikv_raftstore_log_lag_bucket{le="4"}'] < page["tikv_raftstore_log_lag_count"]
            return lags and page[f'tikv_server_report_failure_msg_total{{store_id="{victim.id}"}}'] > 0

        wait_for("the leader to miss its follower", has_noticed)
        wait_for("a round trip", lambda: pd(cluster)["etcd_network_peer_round_trip_time_seconds_count"])
        cluster.close()
        return Page(client.store.status), Page(follower.status), [Page(url) for url in members]


def test_a_node_without_leaders_reports_zero(degraded):
    assert [(page.series[LEADERS], page.series[PEERS]) for page in degraded[:2]] == [("1", "1"), ("0", "1")]


def table(heading: str) -> list:
    """The code spans of each cell of a table in the manual."""
    section = (ROOT / "docs" / "monitoring.md").read_text().split(f"### {heading}\n")[1].split("\n#")[0]
    rows = [line.strip("|").split("|") for line in section.splitlines() if line.startswith("| `")]
    return [[re.findall("`(.*?)`", cell) for cell in row] for row in rows]


def test_the_manual_tells_which_stock_alerts_work(degraded):
    leader, _, members = degraded
    working, replaced = table("Alerts that work"), table("Alerts to replace")
    assert len({row[0][0] for row in working + replaced}) == 30 + 18
    for [alert], selectors in working:
        for selector in selectors:
            pages = members if alert.startswith("PD_") or selector.startswith("pd_") else [leader]
            assert any(page.select(selector) for page in pages), f"{alert}: {selector}"
    reference = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    rules = (ROOT / "monitoring" / "alerts.yml").read_text()
    for [alert], [metric], replacements, _ in replaced:
        assert f"`{metric}`" not in reference and replacements, alert
        for replacement in replacements:
            read = re.search(r"(tikv|basalt)_\w+", replacement)
            assert leader.select(read[0]) if read else f"alert: {replacement}\n" in rules, replacement
