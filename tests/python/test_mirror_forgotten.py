"""A mirror that stands still shows in health, the console and the metrics, and holds GC back only for a while."""

import json
import re
import urllib.request

import pytest
from client.backups import read, write
from client.patience import wait_for
from test_health import page, verdicts
from test_safe_points import collect


def summaries(site):
    """The role and the lag in seconds, as the command, the console and the metrics have them."""
    shown = [
        json.loads(site.ctl.run("health", "--json").stdout),
        json.loads(page(site.pd_address, "/console/data/state")),
    ]
    metrics = page(site.pd_address, "/metrics")
    role = re.search(r'^pd_mirror_info\{role="(\w+)"\} 1$', metrics, re.MULTILINE)[1]
    lag = int(re.search(r"^pd_mirror_lag_milliseconds (\d+)$", metrics, re.MULTILINE)[1]) / 1000
    return [*((each["mirror"]["role"], each["mirror"]["lag_seconds"]) for each in shown), (role, lag)]


def wait_for_findings(site, *kinds):
    """Waits for exactly these findings of the mirror. The machine's disk may add others."""

    def shown():
        return [{kind for kind in found if kind.startswith("mirror-")} for found in verdicts(site.pd_address)]

    site.ctl("config", "set", "max-replicas", "1")
    wait_for(f"the findings {kinds}", lambda: shown() == [set(kinds)] * 3)


def test_both_clusters_show_their_role_and_a_growing_lag(mirror):
    source, target = mirror.source, mirror.target
    mirror("start")
    for site in source, target:
        wait_for_findings(site, "mirror-copying")
    assert f"mirror: standby, paired with {source.pd_address}, no complete copy yet\n" in target.ctl("health")
    with mirror.running():
        mirror.catch_up()
        for site in source, target:
            wait_for_findings(site)
    assert re.search(rf"^mirror: primary, paired with {target.pd_address}, lag \d+\.\d s$", source.ctl("health"), re.M)

    for site, role in (source, "primary"), (target, "standby"):
        wait_for("a lag", lambda site=site: all(lag > 2 for _, lag in summaries(site)))
        assert [shown for shown, _ in summaries(site)] == [role] * 3

    mirror("promote", "--trial")
    with mirror.running():
        for site in source, target:
            wait_for_findings(site, "mirror-trial")
    assert f"mirror: primary, paired with {target.pd_address}, which is in a trial\n" in source.ctl("health")


def test_the_gc_hold_expires_and_the_mirror_recovers_by_a_comparison(mirror):
    source, target = mirror.source, mirror.target
    write(source, {b"k/changed": b"1", b"k/deleted": b"1", b"k/same": b"1"})
    with mirror.following("--gc-ttl", "4s"):
        wait_for("the hold", source.holds_gc)
    write(source, {b"k/changed": b"2", b"k/deleted": None, b"k/new": b"2"})
    wait_for("the end of the hold", lambda: not source.holds_gc())
    collect(source)
    source.ctl("compact")

    with mirror.running():
        mirror.catch_up()
        assert "so all data is compared again" in mirror.log.read_text()
        assert read(target, b"k") == {b"k/changed": b"2", b"k/new": b"2", b"k/same": b"1"}
        wait_for("a new hold", source.holds_gc)


@pytest.mark.parametrize("is_trial", [False, True])
def test_a_nearly_full_disk_ends_the_gc_hold(mirror, is_trial):
    source = mirror.source
    write(source, {b"k": b"1"})
    # An eighth of the hold is harmless.
    with mirror.following("--gc-ttl", "40s"):
        wait_for("the hold", source.holds_gc)
        if is_trial:
            mirror("promote", "--trial")
            wait_for("the primary to know", lambda: source.record()["is_peer_in_trial"])
    change = urllib.request.Request(f"{source.stores[0].status}/config", b'{"raftstore.capacity": "1MiB"}')
    urllib.request.urlopen(change, timeout=30).close()
    log = source.root.with_suffix(".node.log")
    wait_for("the node's warning", lambda: "the mirror no longer holds GC back" in log.read_text())
    assert not source.holds_gc()
