"""How settings are changed at run time, and how long a change lasts. test_online_*.py have the effects of the keys."""

import json
from contextlib import ExitStack

import pytest
from client.cluster import Store
from client.ctl import Ctl
from client.patience import wait_for
from client.servers import start_node, start_pd
from client.settings import send

LIMIT = "basalt.background-io-max-bytes-per-sec"
SMALL = 'memory-usage-limit = "1GiB"\n'


class Site:
    """A PD, and nodes that can be killed."""

    def __init__(self, stack, root):
        self.stack, self.root, self.servers = stack, root, {}
        self.pd = start_pd(stack, root).ready()["address"]
        self.ctl = Ctl(self.pd)

    def start(self, name="a", config=SMALL):
        if name in self.servers:
            self.servers[name].kill()
        (self.root / name).mkdir(exist_ok=True)
        self.servers[name] = start_node(self.stack, self.root / name, self.root / name / "data", self.pd, config)
        store = Store(self.servers[name].ready())
        self.stack.callback(store.channel.close)
        return store


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def limit_mib(store):
    return store.metric("basalt_background_io_limit_bytes") >> 20


def test_a_change_outlasts_a_crash_until_the_file_is_edited(site):
    store = site.start()
    assert send(store.status, "POST /config", {LIMIT: "7MiB"}) == (200, "")
    assert send(store.status, "POST /config?persist=false", {LIMIT: "5MiB"}) == (200, "")
    assert send(store.status, "POST /config", {LIMIT: "3MiB", "storage.block-cache.capacity": "1GiB"})[0] == 400
    assert send(store.status, "POST /config/check", {LIMIT: "3MiB"}) == (200, "")
    assert limit_mib(store) == 5
    assert limit_mib(site.start()) == 7
    assert limit_mib(site.start(config=f'{SMALL}{LIMIT} = "9MiB"')) == 9
    assert f"{LIMIT} is no longer overridden" in site.servers["a"].log.read_text()
    stored = site.root / "a/data/overrides.json"
    wait_for("the override to leave the file", lambda: LIMIT not in stored.read_text())

    stored.write_text("{")
    with pytest.raises(RuntimeError, match=r"overrides\.json; delete it"):
        site.start()


def test_the_routes_of_tikv_reload_the_file_and_set_the_log_level(site):
    store = site.start()
    (site.root / "a/node.toml").write_text(f'{SMALL}{LIMIT} = "9MiB"\nbasalt.log-stall = "1s"')
    assert send(store.status, "PUT /config/reload") == (
        200,
        "basalt.log-stall has changed, but applies only after a restart\n",
    )
    assert limit_mib(store) == 9
    for body in {"log-level": "loud"}, {"level": "warn"}:
        assert send(store.status, "PUT /log-level", body)[0] == 400
    for level, rate in ("warn", "11MiB"), ("info", "12MiB"):
        assert send(store.status, "PUT /log-level", {"log-level": level})[0] == 200
        assert send(store.status, "POST /config", {LIMIT: rate})[0] == 200
    wait_for("a line at the level info", lambda: "12MiB" in site.servers["a"].log.read_text())
    assert "11MiB" not in site.servers["a"].log.read_text()
    assert list(json.loads(send(store.status, "GET /config/overrides")[1])) == [LIMIT]


def test_ctl_checks_all_nodes_first_and_names_those_that_it_misses(site):
    stores, ctl = [site.start("a", 'memory-usage-limit = "2GiB"'), site.start("b")], site.ctl
    refusal = ctl.error("config", "set", "storage.block-cache.capacity", "700MiB")
    assert f"store {stores[1].id} " in refusal and f"store {stores[0].id} " not in refusal
    assert "did you mean `split.qps-threshold`" in ctl.error("config", "set", "split.qps-treshold", "100")
    assert [store["overrides"] for store in ctl.json("config", "overrides")["stores"]] == [{}, {}]

    ctl("config", "set", LIMIT, "7MiB")
    ctl("config", "set", LIMIT, "5MiB", "--temporary", "--store", str(stores[1].id))
    assert [limit_mib(store) for store in stores] == [7, 5]
    rows = [line.split()[2:] for line in ctl("config", "overrides").splitlines()[1:]]
    assert rows == [["7MiB", "default", "reset"], ["5MiB", "default", "restart"]]

    site.servers["b"].kill()
    failure = ctl.error("config", "reset", LIMIT)
    assert "1 of 2 stores" in failure and f"store {stores[1].id} " in failure and "not reached" in failure
    assert limit_mib(stores[0]) == 0
    ctl("config", "set", "max-replicas", "1")
    assert ctl.json("config", "show", "replication")["max-replicas"] == 1


def test_a_smaller_budget_ends_only_the_override_that_does_not_fit(site):
    store = site.start(config='memory-usage-limit = "2GiB"')
    values = {"basalt.row-cache": 0, "storage.block-cache.capacity": "800MiB", LIMIT: "7MiB"}
    assert send(store.status, "POST /config", values) == (200, "")
    assert set(json.loads(send(site.start().status, "GET /config/overrides")[1])) == {"basalt.row-cache", LIMIT}


def test_a_split_size_without_its_unit_is_refused(site):
    site.start()
    assert "add a unit" in site.ctl.error("config", "set", "coprocessor.region-split-size", "256")
