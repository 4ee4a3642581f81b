"""Each REST parameter, body field and field of a rule file is honoured, refused or warned about."""

import json
import re
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest
from client.ctl import Ctl
from client.patience import wait_for
from client.process import dev
from client.servers import Server
from test_start_scripts import free_addresses

RULE = {"group_id": "g", "id": "r", "role": "voter", "count": 1}
EVICT = "evict-leader-scheduler"


def exchange(address, line, body=None):
    method, path = line.split()
    with closing(HTTPConnection(address, timeout=60)) as connection:
        text = body if body is None or isinstance(body, str) else json.dumps(body)
        connection.request(method, path if path.startswith("/") else f"/pd/api/v1/{path}", text)
        response = connection.getresponse()
        return response.status, response.read().decode(), response.headers.get_all("Warning", [])


def request(address, line, body=None):
    return exchange(address, line, body)[:2]


def ignored(address, line, body=None):
    """Returns the last word of each warning about a request that succeeds."""
    status, text, warnings = exchange(address, line, body)
    assert status == 200, (line, text)
    return [re.fullmatch(r'299 basalt "ignored [a-z ]+ ([^"]+)"', warning)[1] for warning in warnings]


def ok(address, line, body=None):
    status, text = request(address, line, body)
    assert status == 200, (line, text)
    return json.loads(text or "null")


@pytest.fixture(scope="module")
def pd(folder):
    with dev(folder / "rest-input", nodes=2) as about:
        yield about["pd"]


@pytest.fixture(scope="module")
def stores(pd):
    return [item["store"] for item in ok(pd, "GET stores")["stores"]]


@pytest.mark.parametrize(
    ("line", "body", "named"),
    [
        ("GET stores?state=gone", None, "gone"),
        ("GET stores/check?state=Up&state=gone", None, "gone"),
        ("GET regions/key?format=base64", None, "format"),
        ("GET regions/store/1?type=boss", None, "type"),
        ("GET operators?object=1", None, "object"),
        ("POST admin/recover", {"cluster_id": 1, "floors": {"timestamp": 1}}, "timestamp"),
        ("POST scheduler-config/balance-leader-scheduler/config", {"batch": 2, "Ranges": ["a", "b"]}, "Ranges"),
        ("GET operators?kind=any", None, "kind"),
        ("POST config", {"schedule": {"schedulers-v2": [{"type": "shuffle-leader"}]}}, "shuffle-leader"),
        ("POST config", {"isolation-level": "rack"}, "location-labels"),
        ("POST config/replication-mode", {"replication-mode": "dr-auto-sync"}, "majority"),
        ("POST stores/limit", {"rate": 1, "labels": {"zone": "nowhere"}}, "nowhere"),
        ("POST stores/limit", {"rate": 1, "type": 1}, "type"),
        ("POST regions/scatter", {"regions_id": ["2"]}, "regions_id"),
        ("POST regions/scatter", {"regions_id": [2], "start_key": "61"}, "either"),
        ("POST schedulers", {"name": "balance-leader-scheduler", "store_id": 1}, "store_id"),
        ("POST schedulers", {"name": EVICT, "store_id": 99, "ranges": ["a", "b"]}, "ranges"),
        ("POST operators", {"name": "split-region", "region_id": 99, "policy": "scan", "keys": ["61"]}, "usekey"),
        ("POST operators", {"name": "transfer-region", "to_store_ids": [1], "peer_roles": ["learner"]}, "peer_roles"),
        ("POST members", {"url": "", "learner": "true"}, "learner"),
    ],
)
def test_a_refusal_names_what_would_be_dropped_and_changes_nothing(pd, line, body, named):
    before = ok(pd, "GET config"), ok(pd, "GET config/rules")
    status, text = request(pd, line, body)
    assert status == 400 and named in text, text
    assert (ok(pd, "GET config"), ok(pd, "GET config/rules")) == before


@pytest.mark.parametrize(
    ("line", "body", "names"),
    [
        ("GET stores", None, []),
        ("GET stores?_=17&state=0&_=18", None, ["_"]),
        ("GET regions/key?key=a&key=b", None, ["key"]),
        ("GET members?name=a", None, ["name"]),
        ("GET /metrics?name=a", None, ["name"]),
        ("GET stores", {"state": 1}, ["state"]),
        ("GET stores", "not JSON", ["body"]),
        ("GET stores", {'"\r\nX:\u00e9': 1}, ["%22%0D%0AX:%C3%A9"]),
        ("GET stores", {f"{n}{'x' * 999}": 1 for n in range(99)}, [f"{n}{'x' * 63}" for n in range(8)]),
        ("POST config/rules/batch", [{**RULE, "action": "del", "comment": {"by": ["me"]}}], ["comment"]),
        ("POST config/replication-mode", {"replication-mode": "majority", "note": 1}, ["note"]),
    ],
)
def test_unknown_input_is_accepted_with_a_warning(pd, line, body, names):
    assert ignored(pd, line, body) == names


def test_names_match_in_any_letter_case_and_the_last_value_counts(pd):
    assert ignored(pd, "POST config/rule_group", '{"ID": "Go", "index": 2, "Index": 3}') == ["Index"]
    assert ok(pd, "GET config/rule_group/Go")["index"] == 3
    ok(pd, "DELETE config/rule_group/Go")
    assert ignored(pd, "POST config/schedule", {"Merge-Schedule-Limit": 5}) == []
    assert ok(pd, "GET config/schedule")["merge-schedule-limit"] == 5
    assert "99" in request(pd, "POST operators", {"Name": "add-peer", "Region_ID": 99, "Store_ID": 99})[1]
    assert ok(pd, "POST /pd/api/v2/keyspaces", {"Name": "a", "Config": {"Owner": "B"}})["config"]["Owner"] == "B"


def test_what_stock_tools_send_is_accepted(pd):
    saved = {**RULE, "version": 1, "create_timestamp": 1, "location_labels": None, "delete_by_id_prefix": False}
    ok(pd, "POST config/rules/batch", [{**saved, "action": "add"}, {**saved, "action": "del"}])
    ok(pd, "POST schedulers", {"name": "balance-leader-scheduler", "store_id": 0})
    ok(pd, "GET /pd/api/v2/keyspaces/DEFAULT?force_refresh_group_id=true")
    ok(pd, "POST regions/accelerate-schedule?limit=1", {"start_key": "", "end_key": ""})
    ok(pd, "POST regions/accelerate-schedule/batch?limit=256", [{"start_key": "61", "end_key": "62"}])
    for section in "schedule", "replicate", "replication-mode":
        ok(pd, f"POST config/{section}", ok(pd, f"GET config/{section}"))
    for line in "GET debug/pprof/goroutine?debug=2", "POST /pd/api/v2/tso/keyspace-groups":
        assert request(pd, line, {"a": 1})[0] == 404
    ok(pd, "POST config/replication-mode", {"set": {"leader-schedule-limit": 36}})
    assert ok(pd, "GET config/schedule")["leader-schedule-limit"] == 36


def test_the_status_port_checks_its_parameters(stores):
    address = stores[0]["status_address"]
    assert ignored(address, "GET /status?shard=1") == ["shard"]
    for line in "GET /region?region=two", "POST /config?persist=maybe":
        assert request(address, line, {})[0] == 400, line
    assert ok(address, "GET /config?full=true") == ok(address, "GET /config")
    assert request(address, "GET /debug/pprof/trace?seconds=1")[0] == 404


def test_labels_select_the_stores_of_a_limit(pd, stores):
    east, west = (str(store["id"]) for store in stores)
    ok(pd, f"POST store/{west}/label", {"zone": "west"})
    ok(pd, "POST stores/limit", {"rate": 20, "labels": {"engine": "tikv"}})
    ok(pd, "POST stores/limit", {"rate": 90, "labels": {"zone": "west"}})
    assert ok(pd, "GET stores/limit?type=add-peer") == {east: {"add-peer": 20}, west: {"add-peer": 90}}


def test_filters_select(pd, stores):
    def region_stats(engine):
        return ok(pd, f"GET stats/region?use_hot&start_key=&end_key=&engine={engine}")

    def count(store, kind):
        return ok(pd, f"GET regions/store/{store}?type={kind}")["count"]

    def has_record():
        region = ok(pd, "GET regions")["regions"][0]
        request(pd, "POST operators", {"name": "add-peer", "region_id": region["id"], "store_id": stores[1]["id"]})
        return ok(pd, "GET operators/records?from=1")

    wait_for("a finished operator", has_record)
    assert ok(pd, f"GET operators/records?from={int(time.time()) + 3600}") == []
    stats = region_stats("tikv")
    assert stats["store_engine"] == dict.fromkeys(stats["store_write_bytes"], "tikv") != {}
    assert region_stats("tiflash")["store_peer_count"] == {}
    for store in stats["store_engine"]:
        wait_for("two voters", lambda at=store: count(at, "leader") + count(at, "follower") == count(at, "all"))


def test_a_batch_size_and_an_eviction_are_set_together(pd, stores):
    ok(pd, f"POST scheduler-config/{EVICT}/config", {"name": EVICT, "store_id": stores[1]["id"], "batch": 7})
    config = ok(pd, f"GET scheduler-config/{EVICT}/list")
    assert (config["batch"], list(config["store-id-ranges"])) == (7, [str(stores[1]["id"])])
    ok(pd, f"DELETE schedulers/{EVICT}")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('"label-constraints": []', 'unknown field "label-constraints"'),
        ('"count": "3"', 'expected an unsigned integer in "count"'),
        ('"role": "boss"', "unknown variant `boss`"),
        ('"id": "s"', '"id" is repeated'),
    ],
)
def test_an_error_in_a_rule_file_has_its_line(pd, tmp_path, text, message):
    file = tmp_path / "rules.json"
    file.write_text('{"group_id": "g",\n"rules": [{"id": "r",\n' + text + ',\n"index": 1}]}')
    error = Ctl(pd).error("rule", "set", str(file))
    assert message in error and "line 3" in error and str(file) in error, error


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_rules_are_read_after_a_byte_order_mark_and_listed_with_their_state(pd, tmp_path, encoding):
    ctl, file = Ctl(pd), tmp_path / "rules.json"
    for start, state in ("", "cancelled"), ("6100000000000000f8", "partly cancelled"):
        bundle = {"group_id": "g", "group_index": 1, "group_override": True, "rules": [{**RULE, "start_key": start}]}
        file.write_text("\ufeff" + json.dumps(bundle), encoding=encoding)
        ctl("rule", "set", str(file))
        _, default, own = ctl("rule").splitlines()
        assert default.endswith("  " + state) and own.split()[-3:] == ["group", "in", "force"]
    assert "no rule g/other" in ctl.error("rule", "delete", "g", "other")
    ctl("rule", "delete", "g")
    assert "no rule group g" in ctl.error("rule", "delete", "g")


def test_a_misspelt_bound_in_a_saved_survey_is_named(pd, stores, tmp_path):
    survey, file = json.dumps([ok(stores[0]["status_address"], "GET /survey")]), tmp_path / "survey.json"
    file.write_text(survey.replace("timestamp_ms", "timestamp"), encoding="utf-8-sig")
    assert 'unknown field "timestamp"' in Ctl(pd).error("recover-pd", "--load", str(file))


def test_force_false_does_not_force(pd, stores):
    status, text = request(pd, f"DELETE store/{stores[1]['id']}?force=false")
    assert status == 400 and "can not remove store" in text


def test_two_members_start_and_keep_a_priority_across_a_restart(tmp_path):
    members = dict(zip("ab", free_addresses(2), strict=True))
    initial = ",".join(f"{name}=http://{address}" for name, address in members.items())

    def start(stack):
        for name, address in members.items():
            flags = f"--name={name}", f"--addr={address}", f"--data-dir={tmp_path / name}"
            Server(stack, tmp_path / "log", "pd", *flags, f"--initial-cluster={initial}").ready()
            if name == "a":
                assert [request(address, f"GET /pd/{path}")[0] for path in ("ping", "api/v2/ready")] == [200, 500]
        wait_for("readiness", lambda: request(members["a"], "GET /pd/api/v2/ready")[0] == 200)

    with ExitStack() as stack:
        start(stack)
        wait_for("a change", lambda: Ctl(members["a"]).run("member", "leader_priority", "b", "-3").returncode == 0)
        for address in members.values():
            wait_for("a warning", lambda at=address: exchange(at, "POST config/rule_group", {"id": "g", "tag": 1})[2])
        wait_for("a log line", lambda: "unknown field tag" in (tmp_path / "log").read_text())
    with ExitStack() as stack:
        start(stack)
        assert [member["leader_priority"] for member in ok(members["a"], "GET members")["members"]] == [0, -3]


def test_the_default_schedulers_of_the_stock_pd_are_accepted(pd):
    kinds = ["balance-region", "balance-leader", "hot-region", "evict-slow-store"]
    ok(pd, "POST config/schedule", {"schedulers-v2": [{"type": kind, "args": None} for kind in kinds]})
    assert "balance-leader-scheduler" in ok(pd, "GET schedulers")
