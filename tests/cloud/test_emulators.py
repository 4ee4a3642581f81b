"""Basalt's commands on the emulators of Azure Blob Storage and Google Cloud Storage."""

from contextlib import closing

import pytest
from client.backups import fails, random_pairs, read, succeeds, within, write
from client.cluster import Cluster
from client.emulators import Azurite, FakeGcs
from client.patience import wait_for
from client.process import dev
from test_log_backup import logged_moment, status


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("cloud")


@pytest.fixture(scope="module")
def azure(folder):
    with Azurite(folder / "azure") as emulator:
        yield emulator


@pytest.fixture(scope="module")
def gcs(folder):
    with FakeGcs(folder / "gcs") as emulator:
        yield emulator


@pytest.fixture(params=["azure", "gcs"])
def storage(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def cluster(folder):
    # A split during a read of large values would hide keys.
    with dev(folder / "cluster", cores=2, config='split.byte-threshold = "1TiB"') as about:
        cluster = Cluster(about, 0)
        with closing(cluster):
            yield cluster


@pytest.fixture
def key(request):
    return request.node.name.encode() + b"/"


def assert_no_secrets(storage, folder, *messages):
    text = "".join([(folder / "cluster" / "log").read_text(), *messages])
    assert [secret for secret in storage.secrets if secret in text] == []


def round_trip(cluster, key, url, pairs):
    write(cluster, pairs)
    succeeds(cluster, "backup", "-s", url, *within(key))
    succeeds(None, "backup", "verify", "-s", url)
    write(cluster, {min(pairs): None, key + b"later": b"1"})
    succeeds(cluster, "restore", "-s", url, "--replace")
    assert read(cluster, key) == pairs


def test_a_backup_restores_and_is_not_overwritten(cluster, storage, key):
    # With a space and a letter that a request must escape.
    url = storage.url("nightly/caf%C3%A9%20one")
    round_trip(cluster, key, url, random_pairs(key, 30))
    assert "already" in fails(cluster, "backup", "-s", url, *within(key))
    assert "has no backupmeta" in fails(None, "backup", "verify", "-s", storage.url("nightly/caf"))


def test_a_backup_removes_its_own_leftovers_and_no_files_of_a_backup_below_it(cluster, storage, key):
    url, below = storage.url("nested"), storage.url("nested/2026")
    write(cluster, random_pairs(key, 10))
    succeeds(cluster, "backup", "-s", url, *within(key))
    storage.remove("nested/backupmeta")
    succeeds(cluster, "backup", "-s", below, *within(key))

    files = succeeds(cluster, "backup", "-s", url, *within(key))["files"]
    for place in url, below:
        succeeds(None, "backup", "verify", "-s", place)
    assert len([name for name in storage.names("nested/1_") if name.endswith(".sst")]) == files


def test_the_files_of_another_tool_keep_a_backup_out(cluster, storage, key):
    url = storage.url("foreign")
    write(cluster, random_pairs(key, 10))
    succeeds(cluster, "backup", "-s", url, *within(key))
    for name in "backupmeta", "backup.lock":
        storage.remove(f"foreign/{name}")
    assert "of another tool" in fails(cluster, "backup", "-s", url, *within(key))


def test_azure_refuses_a_tier_that_is_offline(cluster, azure, key):
    online, offline = (azure.url("tier", access_tier=tier) for tier in ("Cool", "Archive"))
    write(cluster, {key: b"1"})
    for command in ("backup", "log", "start"), ("backup", *within(key)):
        assert "Archive is unreadable" in fails(cluster, *command, "-s", offline)
    assert azure.names("tier/") == []
    succeeds(cluster, "backup", "log", "start", "-s", online)
    try:
        assert "Archive is unreadable" in fails(cluster, "backup", "log", "update", "-s", offline)
        moment = logged_moment(cluster)
    finally:
        succeeds(cluster, "backup", "log", "stop")
    assert "Archive is unreadable" in fails(None, "backup", "log", "truncate", "-s", offline, "--until", moment)
    succeeds(None, "backup", "verify", "-s", online)


def test_a_file_of_several_parts_restores(cluster, storage, key):
    pairs, url = random_pairs(key, 48, 1 << 20), storage.url("large")
    write(cluster, pairs)
    succeeds(cluster, "backup", "-s", url, *within(key))
    write(cluster, dict.fromkeys(pairs))
    succeeds(cluster, "restore", "-s", url, "--replace")
    for name, value in pairs.items():
        assert read(cluster, name) == {name: value}


def test_a_log_outlasts_an_outage_and_restores_each_moment(cluster, storage, key, folder):
    log, full, later, moments = storage.url("log"), storage.url("full"), storage.url("later"), {}
    (folder / "key").write_text("ab" * 16)
    aes = "--encryption-key-file", folder / "key"
    write(cluster, {key + b"kept": b"old" * 100, key + b"deleted": b"old"})
    succeeds(cluster, "backup", "log", "start", "-s", log, "--flush-interval=1s", *aes)
    try:
        succeeds(cluster, "backup", "-s", full, *within(key), *aes)
        with storage.outage():
            write(cluster, {key + b"added": b"long" * 100, key + b"deleted": None})
            moments[cluster.timestamps(1)] = read(cluster, key)
            errors = wait_for("a report of the outage", lambda: status(cluster)["errors"], 120)
            assert status(cluster)["checkpoint_ts"] < min(moments)
        succeeds(cluster, "backup", "-s", later, *within(key), *aes)
        write(cluster, {key + b"added": b"new"})
        moments[logged_moment(cluster)] = read(cluster, key)
        write(cluster, {key + b"kept": b"accident"})
    finally:
        succeeds(cluster, "backup", "log", "stop")

    assert succeeds(None, "backup", "verify", "-s", full, "--log", log, *aes)["restorable"]
    for moment, pairs in moments.items():
        succeeds(cluster, "restore", "-s", full, "--log", log, "--to", moment, "--replace", *aes)
        assert read(cluster, key) == pairs

    succeeds(None, "backup", "log", "truncate", "-s", log, "--keep", later, *aes)
    last = "--log", log, "--to", max(moments), "--replace", *aes
    assert "use a later backup" in fails(cluster, "restore", "-s", full, *last)
    succeeds(cluster, "restore", "-s", later, *last)
    assert read(cluster, key) == moments[max(moments)]
    assert_no_secrets(storage, folder, str(errors))


def refusals(cluster, key, url):
    """The messages of each command that takes a place. None may leave a log behind."""
    commands = ("backup", *within(key)), ("restore",), ("backup", "log", "start")
    messages = [fails(cluster, *command, "-s", url) for command in commands]
    assert "no log backup" in fails(cluster, "backup", "log", "stop")
    return [*messages, fails(None, "backup", "verify", "-s", url)]


def test_a_missing_bucket_is_named(cluster, storage, key, folder):
    messages = refusals(cluster, key, storage.url("any", bucket="absent"))
    assert all("://absent/any" in message for message in messages), messages
    assert all("NotFound" in message and "has no backupmeta" not in message for message in messages), messages
    assert_no_secrets(storage, folder, *messages)


def test_azure_refuses_a_wrong_key_and_an_expired_signature(cluster, azure, key):
    expired = azure.sas_token(expiry="2020-01-01T00:00:00Z")
    for changes in {"account_key": "V3JvbmdLZXkx"}, {"account_key": None, "sas_token": expired}:
        for message in refusals(cluster, key, azure.url("denied", **changes)):
            assert "PermissionDenied" in message and "V3JvbmdLZXkx" not in message and "sig=" not in message


def test_azure_takes_a_signature_for_what_it_permits(cluster, azure, key):
    def url(prefix, permissions):
        return azure.url(prefix, account_key=None, sas_token=azure.sas_token(permissions))

    round_trip(cluster, key, url("signed", "rwdlac"), random_pairs(key, 5))
    succeeds(cluster, "restore", "-s", url("signed", "rl"), "--replace")
    assert "PermissionDenied" in fails(cluster, "backup", "-s", url("read-only", "rl"), *within(key))


def test_gcs_refuses_bad_credentials(cluster, gcs, key, folder):
    files = {
        "invalid_grant": gcs.credentials_file("unknown"),
        "key": gcs.credentials_file("damaged", private_key="damaged"),
        "No such file": str(folder / "absent.json"),
    }
    for cause, path in files.items():
        messages = refusals(cluster, key, gcs.url("denied", credentials_file=path))
        assert all(cause in message for message in messages), messages
        assert_no_secrets(gcs, folder, *messages)
