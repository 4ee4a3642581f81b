"""Each cluster of a mirror has its own CA and its own policy."""

import json

from client.ctl import Ctl
from client.mirrors import Commands
from client.patience import wait_for
from client.process import dev
from test_certificates import authorization, flags, succeeds


def side(flag, about, certs, name="mirror"):
    """The flags that reach a cluster as --from or --to."""
    return [f"--{flag}", about["pd"], *(str(word).replace("--", f"--{flag}-", 1) for word in flags(certs, name))]


def test_a_mirror_needs_an_administrator_of_each_cluster(tmp_path):
    certs = [tmp_path / "certs-a", tmp_path / "certs-b"]
    for folder in certs:
        succeeds("cert", "init", "--dir", folder)
        for name in "mirror", "operator":
            succeeds("cert", "issue", name, "--dir", folder)

    def started(name, folder):
        return dev(tmp_path / name, config=authorization(), flags=["--certs", str(folder)])

    with started("a", certs[0]) as a, started("b", certs[1]) as b:

        def ctl(about, name="admin"):
            return Ctl(about["pd"], *map(str, flags(certs[about is b], name)))

        def commands(*sides):
            return Commands(tmp_path / "mirror.log", [word for words in sides for word in words])

        def shows(about, value):
            return ctl(about).run("--txn", "get", "k").stdout.strip() == value

        for about in a, b:
            ctl(about)("auth", "user", "add", "operator", "monitor", "backup", "gc", "cdc", "tidb")
            ctl(about)("auth", "user", "add", "mirror", "admin")
        for about in a, b:
            wait_for("the node's policy", lambda about=about: ctl(about, "mirror").run("--txn", "scan").returncode == 0)
        source, target = side("from", a, certs[0]), side("to", b, certs[1])
        mirror, quickly = commands(source, target), ("--retry-timeout", "1s")
        for wrong in side("to", b, certs[0]), ["--to", b["pd"]]:
            assert b["pd"] in commands(wrong).error("status", *quickly)
        for weak in (side("from", a, certs[0], "operator"), target), (source, side("to", b, certs[1], "operator")):
            assert "permission denied" in commands(*weak).error("start", *quickly)
        assert mirror("status")["state"] == "absent"

        ctl(a)("--txn", "put", "k", "copied")
        mirror("start")
        with mirror.running():
            wait_for("the copy", lambda: shows(b, "copied"))
            assert mirror("verify")["differing"] == 0
            mirror("switch")
            ctl(b)("--txn", "put", "k", "back")
            wait_for("the way back", lambda: shows(a, "back"))

            # Watching needs no administrator.
            for about, role in (a, "standby"), (b, "primary"):
                ctl(about)("auth", "user", "unassign", "operator", "gc", "cdc", "tidb")
                assert json.loads(ctl(about, "operator")("health", "--json"))["mirror"]["role"] == role
            ctl(a)("auth", "user", "unassign", "operator", "backup")
            assert commands(side("to", a, certs[0], "operator"))("status")["running"]
        mirror("stop")
