"""A real Prometheus scrapes three nodes and three PD members over TLS. The last test kills two of the nodes."""

import json
import math
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from client.patience import wait_for
from client.process import ROOT, binary, dev
from tools import CLUSTER, MONITORING, Prometheus, create_certificates, prometheus, run, succeed

RULE_TESTS = sorted(Path(__file__).parent.glob("*_test.yml"))
LINT_EXCEPTIONS = {
    # The values are integers, so these are in smaller units than seconds.
    r"(basalt|pd)_core_(busy_nanoseconds_total|stall_nanoseconds_max) use base unit",
    r"basalt_admission_wait_nanoseconds use base unit",
    r"pd_mirror_lag_milliseconds use base unit",
    # A counter with upstream PD's name, which its dashboards read.
    r'pd_schedule_operators_count .*"_(total|count)" suffix',
    # More names of TiKV and PD.
    r'(pd_tso_events|tikv_engine_flow_bytes|tikv_coprocessor_request_error) .*"_total" suffix',
    r'tikv_(raftstore_(region_count|snapshot_traffic_total)|scheduler_contex_total) .*"_(total|count)" suffix',
}
"""What `promtool check metrics` reports about released names, which must not change."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("monitoring")
    create_certificates(folder / "tls", "basalt", "prometheus", "stranger")
    return folder


def identity(folder: Path, name: str) -> list:
    """The TLS flags of both curl and basalt."""
    tls = folder / "tls"
    return ["--cacert", tls / "ca.pem", "--cert", tls / f"{name}.pem", "--key", tls / f"{name}-key.pem"]


def curl(folder: Path, name: str, url: str, *options: str):
    return run("curl", "--disable", "--silent", "--noproxy", "*", "--http2", *identity(folder, name), *options, url)


@pytest.fixture(scope="module")
def cluster(folder: Path) -> Iterator[dict]:
    # The capacity is small, so that PD places replicas on a nearly full disk too.
    config = f"""
        [raftstore]
        capacity = "2GiB"
        [security]
        ca-path = "{folder}/tls/ca.pem"
        cert-path = "{folder}/tls/basalt.pem"
        key-path = "{folder}/tls/basalt-key.pem"
        cert-allowed-cn = ["basalt", "prometheus"]
    """
    with dev(folder / "cluster", nodes=3, pds=3, config=config) as about:
        # Only a cluster in a mirror has the mirror's metrics. It keeps its role when the standby is gone.
        with dev(folder / "standby", config=config) as standby:
            flags = [str(word) for word in identity(folder, "basalt")]
            flags = [re.sub("^--", f"--{side}-", word) for side in ("from", "to") for word in flags]
            succeed(binary(), "mirror", "start", "--from", about["pd"], "--to", standby["pd"], *flags)
        yield about


@pytest.fixture(scope="module")
def targets(cluster: dict) -> dict:
    nodes = [node["status"].removeprefix("https://") for node in cluster["nodes"]]
    return {"nodes": nodes, "pd": [member["address"] for member in cluster["pds"]]}


@pytest.fixture(scope="module")
def server(folder: Path, cluster: dict, targets: dict) -> Iterator[Prometheus]:
    """A Prometheus that has scraped a healthy cluster under load."""
    load = ["perf", "run", "two-phase", "--pd", cluster["pd"], "--keys", "256", "--rate", "50", "--seconds", "2"]

    def has_seen_commits() -> bool:
        succeed(binary(), *load, *identity(folder, "basalt"))
        return bool(server.query('rate(tikv_grpc_msg_duration_seconds_count{type="kv_commit"}[1m]) > 0'))

    with prometheus(folder, **targets) as server:
        wait_for("a rate of commits", has_seen_commits)
        wait_for("two scrapes of each target", lambda: len(server.query("sum_over_time(up[1m]) >= 2")) == 6)
        wait_for("three replicas", lambda: server.values("pd_regions_under_replicated") == [0])
        yield server


def test_the_configuration_and_the_rules_are_valid(folder, server):
    succeed("promtool", "check", "config", folder / "prometheus.yml")
    assert [rule for rule in server.rules() if rule["health"] == "err"] == []


def test_the_rules_pass_their_unit_tests():
    succeed("promtool", "test", "rules", *RULE_TESTS)


def test_every_alert_is_tested_and_documented(server):
    alerts = sorted(rule["name"] for rule in server.rules())
    for paths in [RULE_TESTS, [ROOT / "docs" / "monitoring.md"]]:
        text = "".join(path.read_text() for path in paths)
        assert sorted(set(re.findall(r"\bBasalt[A-Z]\w+", text))) == alerts, paths


def test_every_target_is_scraped_over_http2(server):
    assert server.values("up") == [1] * 6
    assert len(server.query('{__name__=~"(basalt|pd)_net_http2_requests_total"} > 0')) == 6


def test_http2_reaches_the_routes_only_with_an_allowed_name(folder, targets):
    requests = [(f"https://{targets['nodes'][0]}/ready", [])]
    requests += [(f"https://{targets['nodes'][0]}/config", ["--data", '{"log.level":"info"}'])]
    requests += [(f"https://{member}/pd/api/v1/stores", []) for member in targets["pd"]]
    for url, options in requests:
        options = [*options, "--output", os.devnull, "--write-out", "%{http_version} %{http_code}"]
        assert curl(folder, "prometheus", url, *options).stdout == "2 200", url
        assert curl(folder, "stranger", url, *options).stdout.endswith(" 000"), url


def test_promtool_accepts_the_metrics(folder, targets, server):
    for target in targets["nodes"] + targets["pd"]:
        metrics = curl(folder, "prometheus", f"https://{target}/metrics").stdout
        assert "_memory_resident_bytes " in metrics
        findings = run("promtool", "check", "metrics", input=metrics).stderr.splitlines()
        assert [line for line in findings if not any(re.match(known, line) for known in LINT_EXCEPTIONS)] == []


def test_only_the_leader_reports_on_the_cluster(server):
    [(leader, _)] = server.query("pd_raft_is_leader == 1")
    for metric, expected in [("pd_regions_unavailable", [0]), ('pd_store_status{status="Up"}', [1, 1, 1])]:
        assert [(labels["instance"], value) for labels, value in server.query(metric)] == [
            (leader["instance"], value) for value in expected
        ]


def test_every_selector_of_the_rules_finds_series(server):
    for rule in server.rules():
        selectors = re.findall(r"\b(?:up|(?:basalt|pd|tikv)_\w+)\b(?:\{.*?\})?", rule["query"])
        assert selectors, rule["name"]
        # A healthy cluster has none of these. test_comparison.py and test_health.py in tests/python check them.
        findings = {f'pd_health_findings{{level="{level}"}}' for level in ("problem", "warning")}
        for selector in set(selectors) - {"pd_replica_differs", *findings}:
            assert server.query(selector.replace('"Down"', '"Up"')), f"{rule['name']}: {selector}"


def test_every_dashboard_query_returns_data(server):
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    variables = [variable["query"] for variable in dashboard["templating"]["list"] if variable["type"] == "query"]
    queries += [re.sub(r"label_values\((.*), (\w+)\)", r"count by (\2) (\1)", query) for query in variables]
    assert queries

    def has_data(query: str) -> bool:
        for variable, value in [("$cluster", CLUSTER), ("$node", ".*"), ("$__rate_interval", "2m")]:
            query = query.replace(variable, value)
        return any(math.isfinite(value) for value in server.values(query.removesuffix(" or vector(0)")))

    assert [query for query in queries if not has_data(query)] == []


def test_a_healthy_cluster_gives_the_stock_alerts_no_cause(server):
    """Those on latency and CPU are left out, because they depend on the machine's load."""
    for query in [
        "tikv_critical_error_total",
        "tikv_channel_full_total",
        "changes(process_start_time_seconds[5m])",
        'tikv_raftstore_log_lag_count - ignoring (le) tikv_raftstore_log_lag_bucket{le=~"4096(.0)?"}',
        "histogram_quantile(1, sum by (le) (tikv_raftstore_region_size_bucket)) > bool 2^30",
        "process_resident_memory_bytes / tikv_server_memory_quota_bytes > bool 0.8",
        "process_resident_memory_bytes / pd_service_memory_quota_bytes > bool 0.8",
        'pd_tso_events{type="system_time_slow"}',
        'pd_regions_status{type=~"(miss|down).peer.*"} and on (instance) etcd_server_is_leader == 1',
        'pd_cluster_status{type=~"store_(down|disconnected|unhealth|low_space)_count"}',
    ]:
        assert set(server.values(query)) == {0}, query


def test_two_killed_nodes_fire_alerts_within_30_seconds(cluster, server):
    expected = {"BasaltNodeUnreachable": 2, "BasaltStoreDisconnected": 2, "BasaltRegionsUnavailable": 1}

    def firing() -> dict:
        found = server.query('count by (alertname) (ALERTS{alertstate="firing"})')
        return {labels["alertname"]: count for labels, count in found if labels["alertname"] in expected}

    def all_fire() -> bool:
        time.sleep(0.2)
        return firing() == expected

    assert firing() == {}
    # Kill the stores with the most leaders, so that regions are left without anyone to report them.
    leaders = {int(labels["store"]): count for labels, count in server.query("pd_store_leaders")}
    victims = sorted(cluster["nodes"], key=lambda node: leaders[node["store_id"]])[1:]
    killed = time.monotonic()
    for node in victims:
        os.kill(node["pid"], signal.SIGKILL)
    wait_for("the first alert", lambda: time.sleep(0.2) or firing(), seconds=30)
    wait_for("all alerts", all_fire)
    print(f"all alerts fired after {time.monotonic() - killed:.1f} s")

    silent = {int(labels["store"]) for labels, _ in server.query('pd_store_status{status="Disconnected"}')}
    assert silent == {node["store_id"] for node in victims}
    assert server.values('pd_cluster_status{type="store_disconnected_count"}') == [2]
    assert server.values("pd_regions_unavailable") == server.values("pd_regions")
    assert server.values("pd_regions_under_replicated") == server.values("pd_regions")
