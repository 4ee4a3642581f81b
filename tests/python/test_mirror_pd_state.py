"""A mirror copies TiDB's placement rules, region label rules and resource groups, and leaves the operator's own."""

import json
import urllib.request

from client.cluster import CALL_SECONDS
from client.codec import encoded
from client.mirrors import two_sites
from client.patience import wait_for
from client.protos import EtcdStub, etcd, kv

BUNDLES = "/pd/api/v1/config/placement-rule"
LABEL_RULES = "/pd/api/v1/config/region-label/rules"
GROUPS = "/resource-manager/api/v1/config/group"


def call(site, method, path, body=None):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{site.pd_address}{path}", data, method=method)
    with urllib.request.urlopen(request, timeout=CALL_SECONDS) as response:
        return json.load(response) if method == "GET" else None


def key_range(number):
    return {name: encoded(b"t%05d" % (number + offset)).hex() for offset, name in enumerate(["start_key", "end_key"])}


def bundle(name, table, **fields):
    rule = {"group_id": name, "id": "rule", "index": 40, "role": "voter", "count": 1, **key_range(table), **fields}
    return {"group_id": name, "group_index": 40, "group_override": True, "rules": [rule]}


def label_rule(name, value="deny", **fields):
    labels = [{"key": "merge_option", "value": value, **fields}]
    return {"id": name, "index": 2, "labels": labels, "rule_type": "key-range", "data": [key_range(1)]}


def put_bundles(site, *bundles):
    call(site, "POST", f"{BUNDLES}?partial=true", bundles)


def put_label_rules(site, *rules, deletes=()):
    call(site, "PATCH", LABEL_RULES, {"sets": rules, "deletes": deletes})


def put_group(site, name, rate, **fields):
    settings = {"r_u": {"settings": {"fill_rate": rate, "burst_limit": rate}}}
    call(site, "POST", GROUPS, {"name": name, "mode": 1, "priority": 8, "r_u_settings": settings, **fields})


def bundles(site):
    return {found["group_id"]: found for found in call(site, "GET", BUNDLES) if found["rules"]}


def label_rules(site):
    return {rule["id"]: rule for rule in call(site, "GET", LABEL_RULES) or []}


def groups(site, keyspace=None):
    found = call(site, "GET", f"{GROUPS}s?keyspace_name={keyspace or ''}")
    for group in found:
        group["rate"] = group.pop("r_u_settings")["r_u"]["settings"]["fill_rate"]
    return {group["name"]: group for group in found}


def state(site):
    return bundles(site), label_rules(site), groups(site)


def revisions(site):
    """Of the keys that the copy writes, whose names have `rule`, `label`, `group` or `items`."""
    request = etcd.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
    found = EtcdStub(site.pd_channel).Range(request, timeout=CALL_SECONDS).kvs
    words = b"rule", b"label", b"group/settings", b"items"
    return {pair.key: pair.mod_revision for pair in found if any(word in pair.key for word in words)}


def switch(mirror):
    """A switch begins with a round of the copy. Returns its warnings, and the mirror in the other direction."""
    mirror.catch_up()
    return mirror("switch", "--timeout=60s")["messages"], mirror.reversed()


def test_items_are_created_changed_and_removed_in_both_directions(mirror):
    source, target = mirror.source, mirror.target
    put_bundles(source, *(bundle(f"TiDB_DDL_{table}", table) for table in range(600)), bundle("TiDB_META", 700))
    put_label_rules(source, *(label_rule(f"schema/db/t{table}") for table in range(600)), label_rule("app"))
    runaway = {"rule": {"exec_elapsed_time_ms": 500}, "action": 2}
    put_group(source, "batch", 100, runaway_settings=runaway)
    put_group(source, "web", 200)
    put_group(source, "default", 300, background_settings={"job_types": ["br"]})
    with mirror.following():
        wait_for("the first round", lambda: state(target) == state(source))

        before = revisions(target)
        put_bundles(source, bundle("TiDB_DDL_1", 1, location_labels=["zone"]), {"group_id": "TiDB_DDL_2"})
        put_label_rules(source, label_rule("app", "allow"), deletes=["schema/db/t2"])
        put_group(source, "batch", 101)
        call(source, "DELETE", f"{GROUPS}/web")
        wanted = state(source)
        messages, back = switch(mirror)
        assert state(target) == wanted and "warning" not in messages
        written = [key for key, revision in revisions(target).items() if before.get(key) != revision]
        assert len([key for key in written if b"items" not in key]) == 3, written

        # The originals follow their copies.
        put_bundles(target, {"group_id": "TiDB_DDL_3"}, bundle("TiDB_DDL_800", 800))
        put_label_rules(target, deletes=["app"])
        put_group(target, "batch", 102)
        wanted = state(target)
        switch(back)
        assert state(source) == wanted

        before = revisions(source), revisions(target)
        switch(mirror)
        assert (revisions(source), revisions(target)) == before


def test_each_cluster_keeps_what_its_operator_has_made(mirror):
    source, target = mirror.source, mirror.target
    put_bundles(source, bundle("racks", 1), bundle("pd", 0, id="default", start_key="", end_key="", count=5))
    put_label_rules(source, label_rule("keyspaces/1"), label_rule("import", ttl="1h"), label_rule("both"))
    put_group(source, "both", 1)
    put_bundles(target, bundle("zones", 2), bundle("TiDB_DDL_9", 9))
    put_label_rules(target, label_rule("own"), label_rule("both"))
    put_group(target, "own", 2)
    put_group(target, "both", 3)
    before = state(target)
    with mirror.following():
        wait_for("a round", lambda: 'its own resource group "both"' in mirror.log.read_text())
        assert 'bundle "TiDB_DDL_9", which' in mirror.log.read_text()
        put_label_rules(source, deletes=["both"])
        call(source, "DELETE", f"{GROUPS}/both")
        switch(mirror)
        assert state(target) == before
    assert "racks" in bundles(source)


def test_a_refused_rule_is_a_warning_and_outlasts_a_switch(mirror):
    source, target = mirror.source, mirror.target
    source.http(f"store/{source.stores[0].id}/label", {"zone": "east"})
    east = [{"key": "zone", "op": "in", "values": ["east"]}]
    put_bundles(source, *(bundle(f"TiDB_DDL_{table}", table, label_constraints=east) for table in range(100, 130)))
    put_bundles(source, *(bundle(f"TiDB_DDL_{table}", table) for table in range(2, 9)))
    # With the standby's own rule, this range would have two leaders. Only its PD can tell.
    put_bundles(source, bundle("TiDB_DDL_1", 1, role="leader"))
    put_bundles(target, {**bundle("zones", 1, role="leader"), "group_index": 50, "group_override": False})
    original = bundles(source)
    with mirror.following():
        messages, back = switch(mirror)
        assert 'refuses the placement rule bundle "TiDB_DDL_1": PD responded 400' in messages
        assert '"TiDB_DDL_100": no store matches its rule' in messages
        assert "11 more placement rule bundles differ" in messages
        assert set(bundles(target)) == {"pd", "zones", *(f"TiDB_DDL_{table}" for table in range(2, 9))}
        switch(back)
        assert bundles(source) == original

        target.http(f"store/{target.stores[0].id}/label", {"zone": "east"})
        put_bundles(target, {"group_id": "zones"})
        wait_for("the refused rules", lambda: bundles(target) == original)


def test_the_groups_of_a_keyspace_stay_in_it(tmp_path):
    with two_sites(tmp_path, kv.V2) as mirror:
        source, target = mirror.source, mirror.target
        call(source, "POST", "/pd/api/v2/keyspaces", {"name": "shop"})
        keyspace = {"value": call(source, "GET", "/pd/api/v2/keyspaces/shop")["id"]}
        put_group(source, "app", 1)
        put_group(source, "app", 2, keyspace_id=keyspace)
        put_group(source, "default", 3, keyspace_id=keyspace)
        with mirror.following():
            _, back = switch(mirror)
            assert (groups(target), groups(target, "shop")) == (groups(source), groups(source, "shop"))
            call(target, "DELETE", f"{GROUPS}/app?keyspace_name=shop")
            switch(back)
        assert (set(groups(source, "shop")), groups(source)["app"]["rate"]) == ({"default"}, 1)
