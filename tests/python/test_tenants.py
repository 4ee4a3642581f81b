"""With authorization: a tenant's commands, the checks of grants, and the actions in the audit log."""

import json
import re
from contextlib import ExitStack

import grpc
import pytest
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import PdStub, TikvStub, kv, pdpb
from client.servers import Server, start_node
from test_certificates import authorization, connect, flags, succeeds, tls_settings


class Site:
    """A PD and a node with API V2. The user `shop` may write the keyspace of its name."""

    def __init__(self, stack, root, mode="enforce"):
        self.root, self.certs = root, root / "certs"
        succeeds("cert", "init", "--dir", self.certs)
        succeeds("cert", "issue", "shop", "--dir", self.certs)
        config = tls_settings(self.certs, "node") + authorization().replace("enforce", mode)
        (root / "pd.toml").write_text(config)
        words = "pd", "--addr=127.0.0.1:0", f"--data-dir={root / 'pd'}", f"--config={root / 'pd.toml'}"
        about = Server(stack, root / "pd.log", *words).ready()
        self.address, self.header = about["address"], {"cluster_id": about["cluster_id"]}
        self.admin = Ctl(self.address, *flags(self.certs, "admin"))
        self.shop = Ctl(self.address, *flags(self.certs, "shop"), "--keyspace=shop")
        config += "storage = { api-version = 2, enable-ttl = true, reserve-space = 0 }\n"
        self.node = start_node(stack, root, root / "node", self.address, config).ready()["address"]
        self.admin("keyspace", "create", "shop")
        self.admin("auth", "role", "grant", "own", "readwrite", "--keyspace=shop")
        version = self.admin.json("auth", "user", "add", "shop", "own")["version"]
        wait_for("the policy", lambda: f"policy version={version}" in (root / "node.log").read_text())
        self.pd = PdStub(stack.enter_context(self.channel("admin", self.address)))

    def channel(self, user, address):
        ca, certificate, key = (path.read_bytes() for path in flags(self.certs, user)[1::2])
        credentials = grpc.ssl_channel_credentials(ca, key, certificate)
        return grpc.secure_channel(address, credentials, [("grpc.enable_http_proxy", 0)])

    def now(self):
        stamp = next(self.pd.Tso(iter([pdpb.TsoRequest(header=self.header, count=1)]), timeout=60)).timestamp
        return (stamp.physical << 18) + stamp.logical

    def basalt(self, *words):
        succeeds(*words, "--pd", self.address, *flags(self.certs, "admin"))

    def audited(self, *parts):
        lines = "".join(path.read_text() for path in self.root.glob("*.log")).splitlines()
        return [line for line in lines if all(part in line for part in ("audit:", *parts))]

    def expect_line(self, *parts):
        return wait_for(f"a line with {parts}", lambda: self.audited('user="admin"', *parts))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(stack, tmp_path_factory.mktemp("tenants"))


def test_a_tenant_watches_without_a_denial_until_gc_passes_it(site):
    before = site.now()
    for mode in ["--txn"], []:
        for words in "put order paid", "get order", "scan", "delete absent":
            site.shop(*mode, *words.split())
        assert '"paid"' in site.shop(*mode, "watch", "--from=1", f"--until={site.now()}")
    site.pd.UpdateGCSafePoint(pdpb.UpdateGCSafePointRequest(header=site.header, safe_point=before), timeout=60)
    site.expect_line("move-safe-point", f"the cluster to {before}")
    assert "GC has passed" in site.shop.error("watch", "--from=1", f"--until={site.now()}")
    assert site.audited("refused") == []
    assert "does not hold GC" not in site.admin.run("watch", f"--from={before}", f"--until={before}").stderr


def test_checks_that_only_log_fetch_no_timestamps(tmp_path):
    with ExitStack() as stack:
        site = Site(stack, tmp_path, "log")
        node = TikvStub(stack.enter_context(site.channel("shop", site.node)))

        def requests():
            with connect(site.certs, site.address) as pd:
                pd.request("GET", "/metrics")
                return int(re.search(rb"\npd_tso_requests_total (\d+)", pd.getresponse().read())[1])

        before = requests()
        for _ in range(200):
            node.KvGet(kv.GetRequest(context={"api_version": kv.V2}, key=b"x\0\0\1k", version=site.now()), timeout=60)
        assert 200 <= requests() - before < 300


def test_a_misleading_grant_is_refused_or_explained(site):
    grant = "auth", "role", "grant", "other", "read"
    assert "--prefix is empty" in site.admin.error(*grant, "--keyspace=shop", "--prefix=")
    assert "--keyspace is empty" in site.admin.error(*grant, "--keyspace=")
    with connect(site.certs, site.address) as pd:
        change = {"change": "grant", "role": "other", "access": "read", "keyspace": "", "prefix": ""}
        pd.request("POST", "/basalt/authorization", json.dumps(change))
        assert b"there is no keyspace" in pd.getresponse().read()
    assert "many keyspaces" in site.admin.error(*grant, "--prefix=r")
    assert "other" not in site.admin("auth")
    for prefix, covered in ("orders/", "no keys"), ("t1", "TiDB"), ("x\\x00\\x00\\x07a", "the ID 7"):
        assert covered in site.admin.run(*grant, "--prefix", prefix).stderr


def test_backups_restores_and_imports_are_audited_with_their_subjects(site, tmp_path):
    log, full = tmp_path / "log", tmp_path / "full"
    site.basalt("backup", "log", "start", "--flush-interval=1s", "--storage", log)
    site.admin("--txn", "put", "k", "v")
    site.basalt("backup", "--mode=txn", "--keyspace=DEFAULT", "--storage", full)
    site.basalt("backup", "log", "stop")
    site.admin("keyspace", "create", "copy")
    site.basalt("restore", "--keyspace=copy", "--source-keyspace-id=0", "--storage", full)
    for action, subject in [
        ("start-log-backup", log),
        ("stop-log-backup", "basalt"),
        ("backup", full),
        ("restore", full),
    ]:
        site.expect_line(f'action="{action}"', f'{subject}"')

    site.admin("auth", "user", "add", "former")
    policy = json.loads(site.admin("auth", "export"))
    policy["users"] = {"shop": ["own"], "eve": ["admin"]}
    policy["roles"]["all"] = [{"access": "readwrite", "prefix": ""}]
    (tmp_path / "policy.json").write_text(json.dumps(policy))
    version = f"version={site.admin.json('auth', 'import', tmp_path / 'policy.json')['version']}"
    site.expect_line(version, "remove-user", "former")
    site.expect_line(version, "add-user", 'subject="eve" roles="admin"')
    site.expect_line(version, "grant-readwrite", 'roles="all"')
    assert len(site.audited(version)) == 4
