"""Certificates, and a Prometheus that runs the files of monitoring/ unchanged."""

import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from client.patience import wait_for
from client.process import ROOT

MONITORING = ROOT / "monitoring"
CLUSTER = "test"

_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def run(*command, **options) -> subprocess.CompletedProcess:
    return subprocess.run([str(part) for part in command], capture_output=True, text=True, timeout=120, **options)


def succeed(*command, **options) -> str:
    done = run(*command, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def create_certificates(folder: Path, *names: str) -> None:
    """Writes ca.pem, and NAME.pem and NAME-key.pem for each common name, with OpenSSL."""
    folder.mkdir()
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    signed = ["-CA", "ca.pem", "-CAkey", "ca-key.pem", "-addext", "basicConstraints=CA:FALSE"]
    signed += ["-addext", "extendedKeyUsage=serverAuth,clientAuth", "-addext", "subjectAltName=IP:127.0.0.1"]
    for name, options in [("ca", []), *((name, signed) for name in names)]:
        files = ["-keyout", f"{name}-key.pem", "-out", f"{name}.pem"]
        succeed(*request, "-subj", f"/CN={name}", *files, *options, cwd=folder)


class Prometheus:
    def __init__(self, address: str):
        self._address = address

    def query(self, expression: str) -> list:
        """The labels and the value of each series."""
        url = f"http://{self._address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        with _DIRECT.open(url, timeout=30) as response:
            return [(found["metric"], float(found["value"][1])) for found in json.load(response)["data"]["result"]]

    def values(self, expression: str) -> list:
        return [value for _, value in self.query(expression)]

    def rules(self) -> list:
        with _DIRECT.open(f"http://{self._address}/api/v1/rules", timeout=30) as response:
            return [rule for group in json.load(response)["data"]["groups"] for rule in group["rules"]]


@contextmanager
def prometheus(folder: Path, **targets: list) -> Iterator[Prometheus]:
    """A Prometheus on a free loopback port. `folder` has the directory `tls`, and `targets` the addresses by file."""
    for name in ["prometheus.yml", "alerts.yml"]:
        shutil.copy(MONITORING / name, folder)
    (folder / "targets").mkdir()
    for name, addresses in targets.items():
        group = {"targets": addresses, "labels": {"cluster": CLUSTER}}
        (folder / "targets" / f"{name}.yml").write_text(json.dumps([group]))
    log = folder / "prometheus.log"
    command = ["prometheus", "--config.file=prometheus.yml", "--web.listen-address=127.0.0.1:0"]
    with log.open("w") as output:
        process = subprocess.Popen([*command, "--storage.tsdb.path=tsdb"], cwd=folder, stdout=output, stderr=output)

    def listening():
        text = log.read_text()
        assert process.poll() is None, text
        return "Server is ready" in text and re.search(r'"Listening on".* address=(\S+)', text)

    try:
        yield Prometheus(wait_for("Prometheus to start", listening)[1])
    finally:
        process.kill()
        process.wait()
