"""`basalt ctl health`, the console and the metric of the alerts give one verdict."""

import json
import re
import urllib.request
from contextlib import ExitStack

from client.calls import flashback, prepare_flashback
from client.ctl import Ctl
from client.patience import wait_for
from client.servers import Server
from test_start_scripts import free_addresses


def page(pd, path):
    with urllib.request.urlopen(f"http://{pd}{path}", timeout=30) as response:
        return response.read().decode()


def verdicts(pd):
    """Returns the kinds of the findings of the command, the console and the metric."""
    report = json.loads(Ctl(pd).run("health", "--json").stdout)
    return [
        {finding["kind"] for finding in report["problems"] + report["warnings"]},
        {finding["kind"] for finding in json.loads(page(pd, "/console/data/state"))["findings"]},
        set(re.findall(r'^pd_health_findings\{kind="([^"]+)"', page(pd, "/metrics"), re.MULTILINE)),
    ]


def test_evictions_and_pauses_show_everywhere_until_they_end(cluster):
    pd, store = cluster.pd_address, str(cluster.stores[0].id)
    ctl = Ctl(pd)
    ctl("config", "set", "max-replicas", "1")
    ctl("scheduler", "add", "evict-leader-scheduler", store)
    ctl("scheduler", "pause", "balance-region-scheduler", "600")
    cluster.http("checker/merge", {"delay": 600})
    notes = ctl.run("scheduler").stderr
    assert f"evicted from store {store};" in notes and "paused: balance-region-scheduler, merge-checker" in notes
    wait_for("two warnings", lambda: verdicts(pd) == [{"leaders-evicted", "scheduling-paused"}] * 3)
    assert 'pd_health_findings{kind="leaders-evicted",level="warning"} 1' in page(pd, "/metrics")

    ctl(*re.search("`basalt ctl (.*)`", notes)[1].split())
    ctl("scheduler", "resume", "all")
    cluster.http("checker/merge", {"delay": 0})
    wait_for("no finding", lambda: verdicts(pd) == [set()] * 3)


def test_a_halt_and_a_grant_show_everywhere_with_their_remedies(cluster):
    pd, store = cluster.pd_address, str(cluster.stores[0].id)
    ctl = Ctl(pd)
    ctl("config", "set", "max-replicas", "1")
    ctl("config", "set", "halt-scheduling", "true")
    assert "halt-scheduling" in ctl.run("scheduler", "add", "grant-leader-scheduler", store).stdout
    wait_for("two warnings", lambda: verdicts(pd) == [{"leaders-granted", "scheduling-halted"}] * 3)
    for remedy in re.findall("`basalt ctl (.*)`", ctl.run("scheduler").stderr):
        ctl(*remedy.split())
    wait_for("no finding", lambda: verdicts(pd) == [set()] * 3)


def test_a_region_in_a_flashback_is_a_problem_everywhere(start):
    with start("flashback-health") as cluster:
        pd, client = cluster.pd_address, cluster.client(b"")
        Ctl(pd)("config", "set", "max-replicas", "1")
        version = cluster.timestamps(3)
        client.ask(prepare_flashback(version, version + 1))
        wait_for("the finding", lambda: verdicts(pd) == [{"regions-in-flashback"}] * 3)
        health = Ctl(pd).run("health")
        assert health.returncode == 1 and "0 of 1 available" in health.stdout
        client.ask(flashback(version, version + 1, version + 2))
        wait_for("no finding", lambda: verdicts(pd) == [set()] * 3)


def test_a_store_is_down_if_another_responds_at_its_address(tmp_path):
    pd, address = free_addresses(2)
    (tmp_path / "node.toml").write_text("storage.reserve-space = 0\n")
    flags = [f"--pd={pd}", f"--addr={address}", "--status-addr=127.0.0.1:0", "--cores=1", "--no-pin"]
    flags += [f"--config={tmp_path / 'node.toml'}"]
    with ExitStack() as stack:
        ctl, log = Ctl(pd), tmp_path / "log"
        Server(stack, log, "pd", f"--addr={pd}", f"--data-dir={tmp_path / 'pd'}").ready()
        wait_for("a problem", lambda: 'pd_health_findings{kind="no-stores",level="problem"} 1' in page(pd, "/metrics"))
        node = Server(stack, log, "serve", *flags, f"--data-dir={tmp_path / 'lost'}")
        lost = node.ready()["store_id"]
        wait_for("a healthy cluster", lambda: ctl.run("health").returncode == 0)
        node.kill()
        ctl("store", "delete", str(lost), "force")
        new = Server(stack, log, "serve", *flags, f"--data-dir={tmp_path / 'new'}").ready()["store_id"]
        done = ctl.run("health")
        assert done.returncode == 1 and f"store {new} responds at its address" in done.stdout
        assert "stores: 1 of 2 up\nregions: 0 of 1 available" in done.stdout
