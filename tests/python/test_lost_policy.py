"""A PD that has lost changes of the authorization policy gives no user its access back."""

import json
import shutil
from contextlib import ExitStack

import pytest
from client.ctl import Ctl
from client.patience import wait_for
from client.servers import Server, start_node
from test_certificates import authorization, flags, succeeds, tls_settings


@pytest.mark.parametrize(("is_forced", "restarts_node"), [(True, False), (True, True), (False, True)])
def test_an_older_copy_of_pd_revives_no_user(tmp_path, is_forced, restarts_node):
    certs, config = tmp_path / "certs", tmp_path / "pd.toml"
    succeeds("cert", "init", "--dir", certs)
    for name in "ann", "bob":
        succeeds("cert", "issue", name, "--dir", certs)
    config.write_text(tls_settings(certs, "node") + authorization())
    with ExitStack() as stack:

        def start_pd(address, data, *words):
            words = "pd", f"--addr={address}", f"--data-dir={tmp_path / data}", f"--config={config}", *words
            server = Server(stack, tmp_path / "pd.log", *words)
            return server, server.ready()["address"]

        def start_store():
            server = start_node(stack, tmp_path, tmp_path / "node", address, config.read_text(), 1)
            server.ready()
            return server

        def saved_version():
            return json.loads((tmp_path / "node/pd-watermarks.json").read_text())["watermarks"].get("policy_version")

        pd, address = start_pd("127.0.0.1:0", "pd")
        admin, ann, bob = (Ctl(address, *map(str, flags(certs, name))) for name in ("admin", "ann", "bob"))
        node = start_store()
        for name in "ann", "bob":
            admin("auth", "user", "add", name, "admin")
        wait_for("the users", lambda: ann.run("put", "k", "v").returncode == 0)
        pd.kill()
        shutil.copytree(tmp_path / "pd", tmp_path / "older")
        pd, _ = start_pd(address, "pd")
        admin("auth", "user", "remove", "ann")
        (tmp_path / "export.json").write_text(admin("auth", "export"))
        wait_for("the removal", lambda: saved_version() == 3)

        if restarts_node:
            node.kill()
        pd.kill()
        start_pd(address, "older", *["--force-new-cluster"] * is_forced)
        if restarts_node:
            start_store()
        wait_for("the withdrawal", lambda: "policy-withdrawn" in admin.run("health", "--json").stdout)
        assert "permission denied" in ann.error("get", "k")
        assert "--withdrawn" in admin.error("auth", "export")
        assert set(json.loads(admin("auth", "export", "--withdrawn"))["users"]) == {"ann", "bob"}

        admin("auth", "import", str(tmp_path / "export.json"))
        wait_for("the import", lambda: bob.run("get", "k").stdout.strip() == "v")
        assert "permission denied" in ann.error("get", "k")
        assert "policy-withdrawn" not in admin.run("health", "--json").stdout
