"""The background comparison of replicas, and `basalt ctl rebuild-replica`."""

import json
import re
import urllib.request

from client.calls import get
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import kv

CONFIG = '[basalt]\ncompare-interval = "1s"\n'


def differences(ctl):
    report = json.loads(ctl.run("health", "--json").stdout)
    return [(found["region"], found["odd_stores"]) for found in report["differences"]]


def total(cluster, metric):
    return sum(store.metric(metric) for store in cluster.stores)


def wait_for_comparisons(cluster):
    before = total(cluster, "basalt_compare_regions_total")
    wait_for("two comparisons", lambda: total(cluster, "basalt_compare_regions_total") >= before + 2)


def lead_from_first_node(cluster):
    """That node stops last. With another leader, a stopped replica would miss the entry of a leader transfer, and
    catch up by a snapshot that replaces its data."""
    first = cluster.stores[0].id
    Ctl(cluster.pd_address)("store", "label", str(first), "leads=yes")
    for name, role, count, op in [("pin", "leader", 1, "in"), ("default", "follower", 2, "notIn")]:
        constraints = [{"key": "leads", "op": op, "values": ["yes"]}]
        rule = {"group_id": "pd", "id": name, "role": role, "count": count, "label_constraints": constraints}
        cluster.http("config/rule", rule)
    wait_for("the first node to lead", lambda: cluster.place(b"").leader.store_id == first)
    wait_for_comparisons(cluster)


def page(cluster, path):
    with urllib.request.urlopen(f"http://{cluster.pd_address}{path}", timeout=30) as response:
        return response.read().decode()


def test_a_key_that_only_the_leader_has_is_reported_and_removed(start, folder):
    with start("compare", nodes=3, config=CONFIG, keeps_data=True) as cluster:
        ctl = Ctl(cluster.pd_address, "--txn")
        ctl("put", "dropped", "old")
        ctl("put", "kept", "v" * 100_000)
        ctl = Ctl(cluster.pd_address)
        wait_for("three replicas", lambda: ctl.run("health").returncode == 0)
        lead_from_first_node(cluster)
        odd, good, _ = (store.id for store in cluster.stores)
        for store in cluster.stores[1:]:
            assert not store.ask(kv.UnsafeDestroyRangeRequest(start_key=b"d", end_key=b"e")).error
        [compared] = ctl.json("consistency", "--all")
        assert (compared["result"], compared["keys"], compared["destroyed_ranges"]) == ("same", 2, 1)
    with start("compare", nodes=3, config=CONFIG, keeps_data=True) as cluster:
        lead_from_first_node(cluster)
        assert differences(Ctl(cluster.pd_address)) == [], "a range that is being destroyed is not compared"
    # Without these records, the key looks as if it had returned on one replica.
    for record in (folder / "compare").rglob("destroyed-ranges.json"):
        record.unlink()
    with start("compare", nodes=3, config=CONFIG) as cluster:
        ctl = Ctl(cluster.pd_address)
        [region] = (region["id"] for region in ctl.json("regions"))
        wait_for("the finding", lambda: differences(ctl) == [(region, [odd])])
        assert "the replicas of 1 regions differ" in ctl.error("consistency", "--all")
        health = ctl.run("health")
        advice = re.search(r"`basalt ctl (rebuild-replica .*)`", health.stdout)[1].split()
        assert health.returncode == 1 and advice[-2:] == ["--store", str(odd)]
        assert f'pd_replica_differs{{region="{region}",store="{odd}"}} 1' in page(cluster, "/metrics")
        assert f"region {region} differs on store {odd} " in page(cluster, "/console/data/state")

        txn = Ctl(cluster.pd_address, "--txn")
        wait_for("a good leader, despite the rule", lambda: cluster.place(b"").leader.store_id != odd)
        assert "dropped" not in txn("scan")
        meta = cluster.place(b"").region
        [odd_peer] = (peer for peer in meta.peers if peer.store_id == odd)
        for how in "replica_read", "stale_read":
            answer = cluster.client_of(meta, odd_peer).using(**{how: True}).ask(get(b"dropped", cluster.timestamps(1)))
            assert answer.region_error.HasField("not_leader"), answer
        assert "differ; follow the advice" in ctl.error("operator", "add", "remove-peer", str(region), str(odd))
        prefer = ["prefer-replica", "--region", str(region), "--store"]
        assert "on store 999" in ctl.error(*prefer, "999")
        ctl(*prefer, str(odd))
        wait_for("the preferred data", lambda: "dropped" in txn("scan"))
        assert " ".join(advice) in ctl.run("health").stdout

        rebuild = ["rebuild-replica", "--region", str(region), "--store"]
        assert "agrees with the majority" in ctl.error(*rebuild, str(good))
        assert "no replica on store 999" in ctl.error(*rebuild, str(odd), "--from-store", "999")
        assert "from itself" in ctl.error(*rebuild, str(odd), "--from-store", str(odd))
        assert "does not exist" in ctl.error("rebuild-replica", "--region", "99999", "--store", str(odd))
        assert ctl(*advice).endswith("was rebuilt; all replicas are equal\n")
        assert "no difference is recorded" in ctl.error(*prefer, str(odd))
        assert differences(ctl) == [] and "pd_replica_differs{" not in page(cluster, "/metrics")
        wait_for("the rebuilt replica to lead", lambda: cluster.place(b"").leader.store_id == odd)
        assert [line.split()[0] for line in txn("scan").splitlines()] == ["kept"]
        assert not ctl.json(*rebuild, str(odd))["rebuilt"]

        def compares_while_hibernating():
            wakeups, awake = (total(cluster, f"basalt_shard_{name}") for name in ["wakeups_total", "awake_peers"])
            wait_for_comparisons(cluster)
            return awake == 0 and total(cluster, "basalt_shard_wakeups_total") == wakeups

        wait_for("comparisons that wake no peer", compares_while_hibernating)


def place_on(cluster, leader, *followers):
    """Moves the only region to these stores, and waits until it has left all others."""
    rules = [
        {
            "group_id": "pd",
            "id": name,
            "role": role,
            "count": len(stores),
            "label_constraints": [{"key": "name", "op": "in", "values": [f"s{store}" for store in stores]}],
        }
        for name, role, stores in [("default", "leader", [leader]), ("second", "follower", followers)]
    ]
    cluster.http("config/rules", rules)

    def is_placed():
        place = cluster.place(b"")
        stores = {peer.store_id for peer in place.region.peers}
        return place.leader.store_id == leader and stores == {leader, *followers} and not place.pending_peers

    wait_for("the placement", is_placed)


def test_a_snapshot_carries_the_ranges_that_its_sender_has_destroyed(start):
    with start("carried", nodes=3, config=CONFIG) as cluster:
        ctl, txn = Ctl(cluster.pd_address), Ctl(cluster.pd_address, "--txn")
        sender, missed, receiver = (store.id for store in cluster.stores)
        for store in sender, missed, receiver:
            ctl("store", "label", str(store), f"name=s{store}")
        place_on(cluster, sender, missed)
        txn("put", "dropped", "old")
        assert not cluster.store(sender).ask(kv.UnsafeDestroyRangeRequest(start_key=b"d", end_key=b"e")).error
        place_on(cluster, sender, missed, receiver)
        place_on(cluster, receiver, missed)
        assert "dropped" not in txn("scan"), "the snapshot came from the store that destroyed the range"
        wait_for_comparisons(cluster)
        assert differences(ctl) == []


def test_a_failed_write_of_the_destroyed_ranges_is_repeated(start, folder):
    with start("unsaved") as cluster:
        [ident] = (folder / "unsaved").rglob("node.json")
        record = ident.with_name("destroyed-ranges.json")
        record.mkdir()
        assert not cluster.stores[0].ask(kv.UnsafeDestroyRangeRequest(start_key=b"d", end_key=b"e")).error
        record.rmdir()
        wait_for("the file", record.is_file)
        assert len(json.loads(record.read_text())["state"]) == 1


def test_an_only_replica_is_not_rebuilt(cluster):
    region, store = str(cluster.place(b"").region.id), str(cluster.stores[0].id)
    assert "only replica" in Ctl(cluster.pd_address).error("rebuild-replica", "--region", region, "--store", store)
