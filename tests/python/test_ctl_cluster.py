"""The cluster commands of `basalt ctl`, and the requests with which pd-ctl does the same."""

import json
import os
import signal
import socket
import subprocess

import pytest
from client.ctl import Ctl
from client.patience import wait_for
from client.process import binary, stopped

READ_ONLY = [
    "health",
    "stores",
    "upgrade status",
    "regions",
    "scan",
    "keyspace",
    "store",
    "store cores",
    "region",
    "region scan",
    "region key 61",
    "region topwrite query 3",
    "region check oversized-region",
    "region check hist-size",
    "operator show",
    "scheduler show",
    "config",
    "rule",
    "member",
    "consistency --all",
    "completions bash",
]


@pytest.fixture(scope="module")
def cluster(start):
    with start("ctl-one") as cluster:
        Ctl(cluster.pd_address)("put", "a", "1")
        yield cluster


@pytest.fixture
def ctl(cluster):
    return Ctl(cluster.pd_address)


def problems(ctl):
    done = ctl.run("health", "--json")
    report = json.loads(done.stdout)
    assert done.returncode == (0 if report["healthy"] else 1)
    return [(problem["kind"], problem["ids"]) for problem in report["problems"]]


@pytest.mark.parametrize("command", READ_ONLY)
def test_a_command_prints_json_and_survives_a_closed_pipe(ctl, command):
    assert isinstance(ctl.json(*command.split()), (list, dict))
    reader, writer = os.pipe()
    os.close(reader)
    done = ctl.run(*command.split(), stdout=writer)
    os.close(writer)
    assert done.returncode == 0, done.stderr


def test_bash_completes_subcommands(ctl):
    script = ctl("completions", "bash") + "COMP_WORDS=(basalt ctl hea); COMP_CWORD=2\n"
    script += '_basalt basalt hea ctl; echo "${COMPREPLY[@]}"\n'
    assert subprocess.run(["bash"], input=script, capture_output=True, text=True, check=True).stdout == "health\n"


def test_regions_are_found_as_by_pd_ctl(cluster, ctl):
    left, right = (region["id"] for region in ctl.json("split", "m"))
    wait_for("both regions", lambda: ctl.json("region")["count"] == 2)
    assert ctl.json("region", "key", "--format=raw", "z/+")["id"] == right
    assert [region["id"] for region in ctl.json("region", "sibling", str(right))["regions"]] == [left]
    assert ctl("region", str(right)).splitlines()[1].split()[-1] == "6D"
    assert "region not found" in ctl.error("region", "99999")
    for path in ["key?key=&limit=0", "readquery", "writequery?limit=5", f"store/{cluster.stores[0].id}?type=all"]:
        assert cluster.http(f"regions/{path}")["count"] == 2, path


def test_labels_and_schedulers_follow_pd_ctl(cluster, ctl):
    store = str(cluster.stores[0].id)
    for arguments, expected in [
        (["zone=a", "host=h"], {"zone": "a", "host": "h"}),
        (["rack", "r"], {"zone": "a", "host": "h", "rack": "r"}),
        (["host", "--delete"], {"zone": "a", "rack": "r"}),
        (["zone=\x1b[2J", "--rewrite"], {"zone": "\x1b[2J"}),
    ]:
        ctl("store", "label", store, *arguments)
        assert {label["key"]: label["value"] for label in cluster.http(f"store/{store}")["store"]["labels"]} == expected
    assert "zone=\\x1b[2J" in ctl("store")
    ctl("scheduler", "pause", "balance-leader-scheduler", "600")
    assert ctl("scheduler", "show", "--status", "paused") == "balance-leader-scheduler\n"
    [paused] = cluster.http("schedulers?status=paused&timestamp=true")
    assert paused["name"] == "balance-leader-scheduler" and paused["paused_at"] < paused["resume_at"]


def test_health_passes_a_hung_pd_address_and_names_an_unreachable_pd(cluster):
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert problems(Ctl(address)) == [("pd-unreachable", [])]
        silent.listen()
        assert problems(Ctl(f"{address},{cluster.pd_address}")) == []


def test_health_and_stores_show_a_killed_and_a_hung_node(start):
    with start("ctl-three", nodes=3) as cluster:
        ctl = Ctl(cluster.pd_address)
        wait_for("a healthy cluster", lambda: not problems(ctl))
        assert ctl("health").endswith("the cluster is healthy\n")
        [region] = ctl.json("regions")
        killed, hung, _ = cluster.stores
        os.kill(killed.pid, signal.SIGKILL)
        with stopped(hung.pid):
            down = [("store-down", [killed.id]), ("store-down", [hung.id])]
            assert problems(ctl) == [*down, ("regions-unavailable", [region["id"]])]
            wait_for("PD to notice", lambda: ctl("stores").count("Disconnected") == 2)
        wait_for("a quorum", lambda: problems(ctl) == [down[0], ("regions-under-replicated", [region["id"]])])


def test_a_keyspace_under_api_v1_is_created_with_a_note(ctl):
    done = ctl.run("keyspace", "create", "unusable")
    assert done.returncode == 0 and "storage.api-version = 2" in done.stderr


def test_the_rule_that_blocks_a_drain_is_named(start, tmp_path):
    with start("ctl-drain", nodes=2) as cluster:
        ctl, store = Ctl(cluster.pd_address), str(cluster.stores[0].id)
        ctl("config", "set", "max-replicas", "1")
        ctl("store", "label", store, "disk=ssd")
        constraints = [{"key": "disk", "op": "in", "values": ["ssd"]}]
        rule = {"id": "ssd", "role": "voter", "count": 1, "label_constraints": constraints}
        bundle = {"group_id": "fast", "group_index": 1, "group_override": True, "rules": [rule]}
        (tmp_path / "rules.json").write_text(json.dumps(bundle))
        ctl("rule", "set", str(tmp_path / "rules.json"))
        wait_for("the rule to be met", lambda: ctl.run("rule", "status").stdout == "REPLICATED\n")
        ctl("store", "delete", store)
        wait_for("the rule in the health report", lambda: "fast/ssd" in ctl.run("health").stdout)
        done = ctl.run("rule", "status")
        assert (done.returncode, done.stdout) == (1, "PENDING\n") and "fast/ssd" in done.stderr


def test_the_pd_flag_overrides_the_environment_in_any_position(cluster, ctl, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("BASALT_PD", f"127.0.0.1:{closed.getsockname()[1]}")
        assert cluster.pd_address in ctl("member", "list")
        command = [binary(), "ctl", "member", "list", "--pd", cluster.pd_address]
        assert cluster.pd_address in subprocess.check_output(command, text=True)
