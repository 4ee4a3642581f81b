"""The cluster facts: what new and restarted processes inherit, which starts are refused, and how a fact changes."""

import json
import shutil
from contextlib import ExitStack
from urllib.request import urlopen

import pytest
from client.backups import raw_read, raw_write
from client.cluster import CALL_SECONDS, Cluster
from client.ctl import Ctl
from client.patience import wait_for
from client.replicas import settle
from client.servers import Server, start_node
from test_certificates import authorization, flags, succeeds, tls_settings
from test_encryption import SMALL_LOG, etcd, key_file, settings

FAST = 'raftstore.pd-heartbeat-tick-interval = "200ms"\nraftstore.pd-store-heartbeat-tick-interval = "1s"\n'
TTL, MONTH = "storage.enable-ttl = true\n", 'basalt.gc-life-time = "30d"\n'


class Site:
    """A PD member, and nodes that each have their own file."""

    def __init__(self, stack, root, pd_config="", ctl_flags=()):
        self.stack, self.root, self.running = stack, root, {}
        self.about = self.member("pd", pd_config).ready()
        self.address = self.about["address"]
        self.ctl = Ctl(self.address, *ctl_flags)

    def home(self, name):
        if name in self.running:
            self.running[name].kill()
        (self.root / name).mkdir(exist_ok=True)
        return self.root / name

    def member(self, name, config, *words, address="127.0.0.1:0"):
        home = self.home(name)
        (home / "pd.toml").write_text(config)
        words += f"--addr={address}", f"--name={name}", f"--data-dir={home / 'data'}", f"--config={home / 'pd.toml'}"
        self.running[name] = Server(self.stack, home / "pd.log", "pd", *words)
        return self.running[name]

    def node(self, name, config=""):
        home = self.home(name)
        self.running[name] = start_node(self.stack, home, home / "data", self.address, SMALL_LOG + FAST + config, 1)
        return self.running[name]

    def facts(self, node=None):
        shown = self.ctl.json("facts")
        return next(it["facts"] for it in shown["stores"] if it["id"] == node["store_id"]) if node else shown["cluster"]

    def warnings(self):
        return {finding["kind"] for finding in json.loads(self.ctl.run("health", "--json").stdout)["warnings"]}


def refusal(server):
    assert server.process.stdout.readline() == b"", "the process has started"
    assert server.process.wait(60) != 0
    return server.log.read_text().splitlines()[-1]


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def test_absent_keys_inherit_and_conflicts_are_named(stack, tmp_path):
    site = Site(stack, tmp_path)
    site.node("a", TTL + MONTH + 'raftstore.raft-entry-max-size = "16MiB"').ready()
    for config, cause in [
        ("storage.enable-ttl = false", "the data format V1, but the cluster's is V1TTL"),
        ("storage.api-version = 2", "the data format V2, but the cluster's is V1TTL"),
        ('basalt.gc-life-time = "1h"', "`basalt ctl facts set gc-life-time 1h`"),
        ('raftstore.raft-entry-max-size = "8MiB"', "the cluster's raft-entry-max-size (16MiB)"),
    ]:
        assert cause in refusal(site.node("b", config))
        assert not (tmp_path / "b" / "data" / "node.json").exists()
    for _ in range(2):
        node = site.node("b").ready()
        assert site.facts(node) == site.facts()
    assert {"format": "V1TTL", "gc-life-time": "30d", "raft-entry-max-size": "16MiB"}.items() <= site.facts().items()
    with urlopen(f"{node['status']}/config", timeout=CALL_SECONDS) as response:
        assert json.load(response)["storage"]["enable-ttl"]
    assert "never changes" in site.ctl.error("facts", "set", "format", "V1")


def test_no_command_guesses_the_format(stack, tmp_path):
    site = Site(stack, tmp_path)
    assert "has no facts yet" in site.ctl.error("facts", "set", "gc-life-time", "30d")
    assert site.facts(site.node("a", TTL).ready())["format"] == "V1TTL"


def test_a_forced_pd_takes_no_command_that_a_lost_one_could_undo(stack, tmp_path):
    site = Site(stack, tmp_path)
    site.node("a").ready()
    site.running["a"].kill()
    site.member("pd", "", "--force-new-cluster", address=site.address).ready()
    assert "start a node" in site.ctl.error("facts", "set", "gc-life-time", "30d")
    site.node("a").ready()
    site.ctl("facts", "set", "gc-life-time", "30d")
    assert site.facts()["gc-life-time"] == "30d"


def test_a_node_that_starts_before_pd_inherits(stack, tmp_path):
    site = Site(stack, tmp_path)
    site.node("a", "storage.api-version = 2").ready()
    site.running["pd"].kill()
    waiting = site.node("b")
    wait_for("the node to miss PD", lambda: "waiting for PD" in waiting.log.read_text())
    site.member("pd", "", address=site.address).ready()
    assert site.facts(waiting.ready())["format"] == "V2"


def test_a_rolling_restart_raises_a_protection_and_only_a_command_lowers_it(stack, tmp_path):
    site, key = Site(stack, tmp_path), key_file(tmp_path, "master")
    for name in "ab":
        site.node(name).ready()
    site.node("a", settings(key=key)).ready()
    assert site.facts()["encryption"] == "on"
    # The other member has never had a key, and may restart until its turn comes.
    assert site.facts(site.node("b").ready())["encryption"] == "off"
    assert {"protection-lags", "pd-not-encrypted"} <= site.warnings()
    assert "no master key is configured" in refusal(site.node("c"))
    assert "no master key is configured" in refusal(site.member("other", "", f"--join={site.address}"))
    assert len(site.ctl.json("member")["members"]) == 1
    only_key = f"security.encryption.master-key = {key}\n"
    assert site.facts(site.node("b", only_key).ready())["encryption"] == "on"
    site.member("pd", only_key, address=site.address).ready()
    assert not {"protection-lags", "pd-not-encrypted"} & site.warnings()

    plain = settings("plaintext", key)
    assert "`basalt ctl facts set encryption off`" in refusal(site.node("b", plain))
    assert "`basalt ctl facts set encryption off`" in refusal(site.member("pd", plain, address=site.address))
    site.member("pd", only_key, address=site.address).ready()
    site.ctl("facts", "set", "encryption", "off")
    site.member("pd", plain, address=site.address).ready()
    assert site.facts(site.node("b", plain).ready())["encryption"] == site.facts()["encryption"] == "off"
    assert "restart the processes" in site.ctl.error("facts", "set", "encryption", "on")


def test_the_only_node_keeps_encrypting_until_the_command(stack, tmp_path):
    site, key = Site(stack, tmp_path), key_file(tmp_path, "master")
    site.node("a", settings("aes128-ctr", key)).ready()
    site.node("a", settings("plaintext", key)).ready()
    assert site.ctl.json("encryption")["stores"][0]["method"] == "aes128-ctr"
    assert "facts set encryption off" in site.running["a"].log.read_text()


def test_nodes_and_pd_members_inherit_authorization(stack, tmp_path):
    certs = tmp_path / "certs"
    succeeds("cert", "init", "--dir", certs)
    succeeds("cert", "issue", "stranger", "--dir", certs)
    tls = tls_settings(certs, "node")
    site = Site(stack, tmp_path, tls + authorization(), flags(certs, "admin"))
    site.node("a", tls + authorization()).ready()
    logging = tls + authorization().replace("enforce", "log")
    assert "`basalt ctl facts set authorization log`" in refusal(site.node("b", logging))
    assert site.facts(site.node("b", tls).ready())["authorization"] == "enforce"
    assert "security.authorization.mode gives log" in refusal(site.member("pd", logging, address=site.address))
    site.member("pd", tls, address=site.address).ready()
    stranger = Ctl(site.address, *flags(certs, "stranger"))
    assert "permission denied" in stranger.error("facts", "set", "authorization", "off")
    assert site.facts()["authorization"] == "enforce"


def test_a_running_pd_member_inherits_authorization_which_guards_the_facts_in_every_mode(stack, tmp_path):
    certs = tmp_path / "certs"
    succeeds("cert", "init", "--dir", certs)
    succeeds("cert", "issue", "stranger", "--dir", certs)
    tls = tls_settings(certs, "node")
    site = Site(stack, tmp_path, tls, flags(certs, "admin"))
    site.node("a", tls + authorization().replace("enforce", "log")).ready()
    wait_for("PD's authorization", lambda: site.ctl.run("auth", "show").returncode == 0)
    stranger = Ctl(site.address, *flags(certs, "stranger"))
    assert "only the role admin" in stranger.error("facts", "set", "gc-life-time", "1s")
    assert "protection-lags" not in site.warnings()
    site.node("a", tls + authorization()).ready()
    assert "protection-lags" in site.warnings()


def test_a_rebuilt_pd_gets_the_record_from_the_members_and_not_from_a_new_node(stack, tmp_path):
    site = Site(stack, tmp_path)
    site.node("a", TTL + MONTH).ready()
    for name in "a", "pd":
        site.running[name].kill()
    shutil.rmtree(tmp_path / "pd")
    site.member("pd", "", address=site.address).ready()
    site.ctl("recover-pd", "--data-dir", str(tmp_path / "a" / "data"), "--apply")
    waiting = site.node("b")
    wait_for("the new node to wait", lambda: "no record of the cluster facts" in waiting.log.read_text())
    site.node("a").ready()
    assert {"format": "V1TTL", "gc-life-time": "30d"}.items() <= site.facts(waiting.ready()).items()


def test_members_without_a_record_are_asked_and_other_formats_fail_the_health_check(stack, tmp_path):
    def forget():
        """Leaves PD as a release without the record has left it."""
        etcd(
            Cluster({"pd": site.address, "pd_pid": 0, "nodes": []}), "DeleteRange", b"/basalt/facts/", b"/basalt/facts0"
        )

    site = Site(stack, tmp_path)
    site.node("a", TTL + MONTH).ready()
    forget()
    assert site.facts(site.node("b").ready())["gc-life-time"] == "30d"
    assert "format-differs" not in site.ctl.run("health", "--json").stdout
    site.running["b"].kill()
    ident = tmp_path / "b" / "data" / "node.json"
    ident.write_text(ident.read_text().replace("V1TTL", "V1"))
    odd = site.node("b").ready()
    assert f"store {odd['store_id']} has the data format V1," in site.ctl.run("health").stdout
    assert site.ctl.run("health").returncode == 1


def test_followers_receive_an_entry_above_their_own_limits(stack, tmp_path):
    site, small = Site(stack, tmp_path), 'memory-usage-limit = "128MiB"\nbasalt.election-delay = "5s"\n'
    nodes = [site.node(name, small).ready() for name in "abc"]
    nodes[0] = site.node("a", small + 'raftstore.raft-entry-max-size = "64MiB"').ready()
    cluster = Cluster({"pd": site.address, "pd_pid": site.about["pid"], "nodes": nodes})
    stack.callback(cluster.close)
    settle(cluster)

    def leads():
        region = cluster.place(b"key")
        site.ctl.run("operator", "add", "transfer-leader", str(region.region.id), str(nodes[0]["store_id"]))
        return region.leader.store_id == nodes[0]["store_id"]

    wait_for("the first node to lead", leads)
    raw_write(cluster, {b"key": bytes(40 << 20)})
    raw_write(cluster, {b"other": b"value"})
    assert raw_read(cluster, [b"other"]) == {b"other": b"value"}
