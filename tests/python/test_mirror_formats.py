"""The stored record, gap and role of a mirror stay readable. Never rewrite a fixture; add one for a new format."""

import json
from contextlib import ExitStack

import pytest
from client.backups import read, write
from client.mirrors import RECORD_KEY, Commands, Site
from client.process import ROOT
from test_mirror_forgotten import wait_for_findings
from test_mirror_standby import refuses_writes

RECORD, GAP, ROLE = (
    (ROOT / f"pd/core/tests/fixtures/mirror_{name}_v1.json").read_bytes() for name in ("record", "gap", "role")
)


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path, "site")


def test_a_record_of_format_1_is_read_and_another_format_refused(site, tmp_path):
    commands, record = Commands(tmp_path / "mirror.log", ["--to", site.pd_address]), json.loads(RECORD)["record"]
    site.etcd_put(RECORD_KEY, RECORD)
    status = commands("status")
    for name in "frontier", "checkpoint", "verified_at", "obstacle":
        assert status[name] == record[name], name
    assert status["copy"] == {"regions": 3, "total_regions": 5}

    # Its frontier is years old.
    wait_for_findings(site, "mirror-lags")
    health = site.ctl.run("health")
    assert health.returncode == 1 and "s behind: region 2 has no leader" in health.stdout

    site.etcd_put(RECORD_KEY, json.dumps({"format": 2, "record": record}).encode())
    assert "needs a later release" in commands.error("status", "--retry-timeout", "1s")


def test_a_node_gives_its_saved_role_of_format_1_to_a_pd_that_lacks_it(site):
    site.kill()
    (site.root / "node" / "mirror-role.json").write_bytes(ROLE)
    site.restart()
    # The progress is not trusted, and no comparison depends on TiDB's schema version.
    expected = {**json.loads(ROLE)["state"], "frontier": 0, "checkpoint": 0, "verified_at": 0}
    del expected["verified_schema"]
    record = site.record()
    assert {name: record[name] for name in expected} == expected
    assert refuses_writes(site)


def test_a_stored_gap_has_its_keys_reconciled(mirror):
    """As an import records it, the gap reaches from a version of k1 to one of k2."""
    keys = b"k0", b"k1", b"k2", b"k3"
    write(mirror.source, dict.fromkeys(keys, b"1"))
    with mirror.following():
        mirror.target.plant(dict.fromkeys(keys, b"planted"))
        mirror.source.etcd_put(b"/basalt/mirror/gaps/stored", GAP)
        mirror.catch_up()
        assert read(mirror.target, b"k") == dict(zip(keys, [b"planted", b"1", b"1", b"planted"], strict=True))
