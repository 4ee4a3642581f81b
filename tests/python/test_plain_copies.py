"""No command puts a cluster's data where it lacks the cluster's protections, unless a flag asks for that."""

from contextlib import ExitStack

import pytest
from client.backups import fails, raw_write, succeeds, write
from client.mirrors import Commands, Mirror, Site
from client.process import dev
from test_certificates import authorization
from test_certificates import succeeds as basalt
from test_encryption import key_file, leaks, settings
from test_mirror_tls import side

SECRET = bytes(range(200))


@pytest.fixture
def sites(tmp_path):
    """An encrypted cluster and a plain one."""
    with ExitStack() as stack:
        encrypted = Site(stack, tmp_path, "encrypted", config=settings(key=key_file(tmp_path, "master")))
        yield encrypted, Site(stack, tmp_path, "plain")


def test_backups_of_an_encrypted_cluster_need_a_key_or_a_flag(sites, tmp_path):
    cluster, key = sites[0], tmp_path / "backup.key"
    key.write_text("ab" * 32)
    write(cluster, {b"k": SECRET})
    for command in ["backup"], ["backup", "log", "start"]:
        assert "--encryption-key-file" in fails(cluster, *command, "-s", tmp_path / "refused")
    assert not (tmp_path / "refused").exists()
    for name, flags in ("keyed", ["--encryption-key-file", key]), ("open", ["--allow-plaintext"]):
        succeeds(cluster, "backup", "-s", tmp_path / name, *flags)
        assert bool(leaks(tmp_path / name, SECRET)) == (name == "open")
        succeeds(cluster, "backup", "log", "start", "-s", tmp_path / f"{name}-log", *flags)
        succeeds(cluster, "backup", "log", "stop", "--force")


def test_a_standby_and_an_export_need_encryption_or_a_flag(sites, tmp_path):
    mirror, file = Mirror(*sites), tmp_path / "lost.jsonl"
    assert "has encryption at rest, which" in mirror.error("start")
    assert [site.record() for site in sites] == [{}, {}]
    with mirror.following("--allow-unprotected"):
        pass
    write(mirror.source, {b"k": SECRET})
    mirror("promote", "--force")
    assert "--allow-plaintext" in mirror.reversed().error("rewind", "--export", file)
    assert not file.exists()
    assert mirror.reversed()("rewind", "--export", file, "--allow-plaintext")["exported"] == 1


def test_a_copy_of_raw_keys_needs_encryption_or_a_flag(sites):
    mirror = Mirror(*sites)
    raw_write(mirror.source, {b"k": SECRET})
    assert "has encryption at rest, which" in mirror.error("copy")
    assert mirror("copy", "--allow-unprotected")["written"] == 1
    assert mirror("copy", "--compare-only")["differing"] == 0


def test_a_standby_needs_the_authorization_of_its_primary(tmp_path):
    certs = tmp_path / "certs"
    basalt("cert", "init", "--dir", certs)
    flags = ["--certs", str(certs)]
    with dev(tmp_path / "a", config=authorization(), flags=flags) as a, dev(tmp_path / "b", flags=flags) as b:
        weakening = Commands(tmp_path / "mirror.log", side("from", a, certs, "admin") + side("to", b, certs, "admin"))
        assert "has authorization, which" in weakening.error("start")
        Commands(tmp_path / "mirror.log", side("from", b, certs, "admin") + side("to", a, certs, "admin"))("start")
