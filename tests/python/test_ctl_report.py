"""`basalt ctl report` has no planted key, value or credential, and says what it lacks of a broken cluster."""

import json
import tarfile
from contextlib import ExitStack

import pytest
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.replicas import settle
from client.servers import start_node, start_pd
from test_redaction import CONFIG, forms_in, marker, report_a_stale_region, s3, use_credentials, use_keys  # noqa: F401


def report(ctl, path, *flags):
    """Returns the files of a new report, and the reason for each missing one."""
    summary = ctl.json("report", "--output", str(path), *flags)
    with tarfile.open(path) as archive:
        files = {item.name.split("/", 1)[1]: archive.extractfile(item).read().decode() for item in archive}
    assert sorted(files) == sorted([*summary["files"], "report.json"])
    assert json.loads(files["report.json"])["missing"] == summary["missing"]
    return files, {missing["file"]: missing["reason"] for missing in summary["missing"]}


@pytest.mark.parametrize("mode, log_format", [("false", "text"), ("false", "json"), ('"marker"', "text")])
def test_a_report_has_no_keys_values_or_credentials(start, folder, tmp_path, monkeypatch, s3, mode, log_format):  # noqa: F811
    monkeypatch.setenv("BASALT_LOG", "debug,h2=info,executor=warn")
    name, key, value, password, cipher_key = f"report-{log_format}-{len(mode)}", marker(), marker(), marker(), marker()
    log = folder / name / "log"
    with start(name, nodes=3, config=CONFIG.format(mode) + f'log.format = "{log_format}"') as cluster:
        settle(cluster)
        ctl = Ctl(cluster.pd_address)
        use_keys(cluster, key, value)
        use_credentials(cluster, key, s3, cipher_key.ljust(16), password)
        bounds = {"start_key": encoded(key).hex(), "end_key": encoded(key + b"z").hex()}
        cluster.http("config/rule", {"group_id": "g", "id": "r", "role": "voter", "count": 1, **bounds})
        report_a_stale_region(cluster, key)
        wait_for("a failure of the log backup", lambda: "log-backup-fails" in ctl.run("health", "--json").stdout)
        wait_for("the key in the log", lambda: "region is stale" in log.read_text())
        files, missing = report(ctl, tmp_path / "report.tar.gz", "--log", str(log))

    assert missing == {} and forms_in(log.read_text(), key)
    credentials = [text.encode() for text in (s3.access_key, s3.secret_access_key, s3.session_token)]
    for file, text in files.items():
        for secret in key, value, password, cipher_key, *credentials:
            assert forms_in(text, secret) == [], file
    # What remains is of use.
    assert "log-backup-fails" in files["health.json"] and "max-replicas" in files["cluster/config.json"]
    assert "region is stale" in files["pd-pd/log.txt"] and "pd_" in files["pd-pd/metrics.txt"]
    assert "ends before" in files["logs/1-log"]
    for store in cluster.stores:
        assert json.loads(files[f"store-{store.id}/config.json"])["log"]["format"] == log_format
        assert json.loads(files[f"store-{store.id}/status.json"])["store_id"] == store.id
        assert "basalt_" in files[f"store-{store.id}/metrics.txt"] and "INFO" in files[f"store-{store.id}/log.txt"]


def test_a_report_of_a_broken_cluster_says_what_it_lacks(tmp_path):
    with ExitStack() as stack:
        pd = start_pd(stack, tmp_path)
        pd_address = pd.ready()["address"]
        ctl, nodes = Ctl(pd_address), []
        for name in "up", "down":
            (tmp_path / name).mkdir()
            node = start_node(stack, tmp_path / name, tmp_path / name / "data", pd_address, "")
            nodes.append((node, node.ready()))
        (_, up), (stopped, down) = nodes
        stopped.kill()
        files, missing = report(ctl, tmp_path / "node.tar.gz")
        assert {file.split("/")[0] for file in missing} == {f"store-{down['store_id']}"}
        assert f"store-{up['store_id']}/log.txt" in files and "store-down" in files["health.json"]

        pd.kill()
        status = up["status"].split("//")[-1]
        files, missing = report(ctl, tmp_path / "pd.tar.gz", "--status-addr", status, "--log", str(pd.log))
        assert "pd-unreachable" in files["health.json"] and "--status-addr" in missing["store-*"]
        assert f"store-{status.replace(':', '_')}/metrics.txt" in files and "INFO" in files["logs/1-pd.log"]

        before = (tmp_path / "pd.tar.gz").read_bytes()
        assert "exists" in ctl.error("report", "-o", str(tmp_path / "pd.tar.gz"))
        assert (tmp_path / "pd.tar.gz").read_bytes() == before
        assert "failed to read" in ctl.error("report", "-o", str(tmp_path / "x"), "--log", str(tmp_path / "none"))
        assert not (tmp_path / "x").exists()


def test_quotes_and_urls_within_a_key_do_not_reveal_it(start, folder, tmp_path, monkeypatch):
    monkeypatch.setenv("BASALT_LOG", "debug,h2=info,executor=warn")
    secret, panic = marker(), tmp_path / "panic"
    panic.write_text(f'called `Result::unwrap()` on an `Err` value: Key(b"it\'s {secret.decode()}")\n')
    with start("report-quotes") as cluster:
        # The secret fills the third group of the encoded key.
        key = b'http://shop/?q="' + secret + b'"'
        cluster.split(key, key)
        report_a_stale_region(cluster, key)
        log = folder / "report-quotes" / "log"
        wait_for("the key in the log", lambda: secret in log.read_bytes())
        files, _ = report(Ctl(cluster.pd_address), tmp_path / "report.tar.gz", "--log", str(panic))
    assert "region is stale" in files["pd-pd/log.txt"]
    assert [file for file, text in files.items() if forms_in(text, secret)] == []
