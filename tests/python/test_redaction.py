"""`security.redact-info-log`, and credentials: random markers go through many paths, and must not show."""

import base64
import http.server
import json
import re
import secrets
import threading
import urllib.request

import pytest
from client.backups import ask, raw_write, write
from client.calls import commit, get, pessimistic_lock, prewrite, put, scan
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.protos import EtcdStub, ImportStub, backup, encryptionpb, etcd, kv, pdpb, sst
from client.replicas import settle, wait_for_migrations

CONFIG = """
security.redact-info-log = {}
basalt.slow-request-threshold = "50ms"
raftstore.pd-heartbeat-tick-interval = "1s"
"""


def marker():
    """Seven letters, which fit into one group of an encoded key."""
    return "".join(secrets.choice("ghjkmnpqrstuvwxyz") for _ in range(7)).encode()


def forms_in(text, secret):
    """Returns the forms of `secret` that `text` has."""
    forms = [secret.decode(), secret.hex(), secret.hex().upper(), secret.hex(" ")]
    forms += [separator.join(map(str, secret)) for separator in (",", ", ")]
    forms += ["".join(escape % byte for byte in secret) for escape in ("\\x%02x", "\\x%02X", "\\%03o", "%%%02X")]
    forms += [base64.b64encode(b"\0" * shift + secret).decode()[4 if shift else 0 : 9] for shift in range(3)]
    return [form for form in forms if len(form) > 5 and form in text]


@pytest.fixture
def s3():
    """The settings of a server on loopback that refuses each request, and quotes its headers."""

    class Refuser(http.server.BaseHTTPRequestHandler):
        def refuse(self):
            self.rfile.read(int(self.headers.get("content-length", 0)))
            body = f"<Error><Code>AccessDenied</Code>{self.headers}</Error>".encode()
            self.wfile.write(b"HTTP/1.0 403 \r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = refuse

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Refuser) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        keys = {name: secrets.token_urlsafe(15) for name in ("access_key", "secret_access_key", "session_token")}
        yield backup.S3(bucket="b", endpoint=f"http://127.0.0.1:{server.server_port}", force_path_style=True, **keys)
        server.shutdown()


def page(url):
    with urllib.request.urlopen(url, timeout=30) as response:
        return response.read().decode()


def back_up(cluster, key, **fields):
    """Returns the errors of a backup request."""
    call = cluster.client(key).store.channel.unary_stream("/backup.Backup/backup")
    request = backup.BackupRequest(cluster_id=cluster.id, end_version=cluster.timestamps(1), **fields)
    responses = map(backup.BackupResponse.FromString, call(request.SerializeToString(), timeout=60))
    return " ".join(response.error.msg for response in responses)


def use_keys(cluster, key, value):
    """Reads and writes, and provokes errors whose text has the key. The responses must be whole."""
    write(cluster, {key + b"1": value, key + b"2": value * 100})
    raw_write(cluster, {key + b"raw": value})
    cluster.split(key, key, key + b"5")
    wait_for_migrations(cluster)
    client, ts = cluster.client(key), cluster.timestamps(4)
    assert ask(cluster, key, get(key + b"1", ts)).value == value
    assert ask(cluster, key, prewrite(1, put(key + b"1", value))).errors[0].conflict.key == key + b"1"
    assert not ask(cluster, key, prewrite(ts, put(key + b"3", value), lock_ttl=600_000)).errors
    assert key + b"3" in ask(cluster, key, scan(key, key + b"5", ts + 1)).SerializeToString()
    assert ask(cluster, key, commit(ts + 1, ts + 2, key + b"4")).HasField("error")
    assert not ask(cluster, key, pessimistic_lock(ts + 2, ts + 2, key + b"4", lock_ttl=600_000)).errors
    assert ask(cluster, key, pessimistic_lock(ts + 3, ts + 3, key + b"4", wait_timeout=200)).errors
    assert client.ask(get(key + b"9", ts)).region_error.key_not_in_region.key == encoded(key + b"9")
    assert client.ask(kv.SplitRegionRequest(split_keys=[key + b"9"])).HasField("region_error")
    reversed_range = {"start_key": key + b"9", "end_key": key, "storage_backend": {"noop": {}}}
    assert key.hex().upper() in back_up(cluster, key, **reversed_range)
    split = {"name": "split-region", "region_id": client.context.region_id, "policy": "usekey"}
    cluster.http("operators", {**split, "keys": [encoded(key + b"2").hex()]})
    wait_for("the split", lambda: cluster.place(key + b"2").region.start_key == encoded(key + b"2"))
    wait_for_migrations(cluster)


def use_credentials(cluster, key, s3, cipher_key, password):
    storage, cipher = {"s3": s3}, {"cipher_type": encryptionpb.AES128_CTR, "cipher_key": cipher_key}
    fields = {"start_key": key, "end_key": key + b"2", "storage_backend": storage, "cipher_info": cipher}
    # A store omits the regions that it does not lead, such as a new one before its election. Clients then ask again.
    wait_for("the storage's refusal", lambda: "403" in back_up(cluster, key, **fields))
    client = cluster.client(key)
    importer, meta = ImportStub(client.store.channel), {"name": "log", "cf": "write"}
    request = sst.ApplyRequest(meta=meta, storage_backend=storage, cipher_info=cipher)
    assert "403" in importer.Apply(client.filled(request), timeout=60).error.message
    keys = {"access_key": s3.access_key, "secret_access_key": s3.secret_access_key}
    master = {"kms": {"key_id": "k", "region": "r", "endpoint": s3.endpoint, "aws_kms": keys}}
    security = {"master_key_config": {"encryption_type": encryptionpb.AES256_CTR, "master_keys": [master]}}
    task = backup.StreamBackupTaskInfo(storage=storage, start_ts=cluster.timestamps(1), security_config=security)
    for name, value in [
        (b"/tidb/cdc/default/default/changefeed/info/f", b'{"sink-uri":"mysql://root:%s@db"}' % password),
        (b"/tidb/br-stream/ranges/t/" + key, key + b"\xff"),
        (b"/tidb/br-stream/info/t", task.SerializeToString()),
    ]:
        EtcdStub(cluster.pd_channel).Put(etcd.PutRequest(key=name, value=value), timeout=30)


def report_a_stale_region(cluster, key):
    place = cluster.place(key)
    place.region.region_epoch.version = 1
    beat = pdpb.RegionHeartbeatRequest(header=cluster.header, region=place.region, leader=place.leader)
    list(cluster.pd.RegionHeartbeat(iter([beat]), timeout=30))


@pytest.mark.parametrize("mode, log_format", [("false", "text"), ("true", "text"), ('"marker"', "json")])
def test_logs_and_pages_have_no_credentials_and_no_redacted_data(start, folder, monkeypatch, s3, mode, log_format):
    monkeypatch.setenv("BASALT_LOG", "debug")
    name, key, value, password, cipher_key = f"redact-{log_format}-{len(mode)}", marker(), marker(), marker(), marker()
    config = CONFIG.format(mode) + f'log.format = "{log_format}"'
    with start(name, nodes=3, config=config) as cluster:
        settle(cluster)
        use_keys(cluster, key, value)
        use_credentials(cluster, key, s3, cipher_key.ljust(16), password)
        state_url, map_url = (f"http://{cluster.pd_address}/console/data/{part}" for part in ("state", "heat-map"))
        wait_for("a lock wait", lambda: any(slow["lock"] for slow in json.loads(page(state_url))["slow_requests"]))
        wait_for("a failure of the log backup", lambda: "log-backup-fails" in page(state_url))
        wait_for("rows in the heat map", lambda: len(json.loads(page(map_url))["rows"]) > 1)
        Ctl(cluster.pd_address)("consistency", "--all")
        console = [page(state_url), page(map_url)]
        settings = page(f"{cluster.stores[0].status}/config") + json.dumps(cluster.http("config"))
        report_a_stale_region(cluster, key)
    log = (folder / name / "log").read_text()
    assert settings.count(f'"redact-info-log":{mode}') == settings.count(f'"redact-info-log": {mode}') == 1

    credentials = [text.encode() for text in (s3.access_key, s3.secret_access_key, s3.session_token)]
    for secret in *credentials, password, cipher_key:
        assert forms_in(log + settings + "".join(console), secret) == []
    # These lines of PD and of a node are the proof that the key has reached the log.
    lines = [next(line for line in log.splitlines() if text in line) for text in ("region is stale", "ends before")]
    if mode == "false":
        assert all(forms_in(text, key) for text in lines + console)
        return
    assert all(("?" if mode == "true" else f"‹{key.hex().upper()}") in line for line in lines)
    for secret in key, value:
        assert forms_in(re.sub("‹[0-9A-F]*›", "", log) if "marker" in mode else log, secret) == []
        assert forms_in("".join(console), secret) == []
