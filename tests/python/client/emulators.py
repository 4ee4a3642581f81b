"""Azurite and fake-gcs-server on loopback, each with one bucket. scripts/emulators.sh installs them.

`python3 -m client.emulators COMMAND...` gives a command their URLs in BASALT_TEST_AZURE_URL and BASALT_TEST_GCS_URL.
The TiDB tests import this module too, so it needs only the standard library.
"""

import base64
import hmac
import json
import os
import random
import re
import shutil
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import quote, urlencode

from .patience import wait_for

HOST = "127.0.0.1"
BUCKET = "backups"
# Below the ephemeral range, so that no outgoing connection takes the port during an outage.
PORTS = range(20000, 21000)
SECONDS = 120


def _free_port() -> int:
    for port in random.SystemRandom().sample(PORTS, 100):
        with socket.socket() as probe, suppress(OSError):
            probe.bind((HOST, port))
            return port
    raise RuntimeError(f"no free port from {PORTS.start} to {PORTS.stop}")


def _send(request: urllib.request.Request) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=SECONDS) as response:
        return response.read().decode()


class Emulator:
    """Serves while it is entered. Its data and its log are in `directory`, which it creates."""

    scheme: str
    secrets: list[str]
    """Parts of the credentials, which no log may have."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self.directory, self.port = directory, _free_port()
        self.origin = f"http://{HOST}:{self.port}"
        self.environment: dict[str, str] = {}
        """For clients that would otherwise look for credentials at a metadata address."""

    def __enter__(self):
        self._start()
        self._create_bucket()
        return self

    def __exit__(self, *_) -> None:
        self._process.kill()
        self._process.wait()

    def url(self, prefix: str, bucket: str = BUCKET, **changes: str | None) -> str:
        """It names the endpoint and the credentials. `changes` replace parameters, and `None` removes one."""
        parameters = self._parameters() | {name.replace("_", "-"): value for name, value in changes.items()}
        return f"{self.scheme}://{bucket}/{prefix}?" + urlencode({k: v for k, v in parameters.items() if v is not None})

    def names(self, prefix: str) -> list[str]:
        """The first page of the objects whose names start with `prefix`."""
        raise NotImplementedError

    def remove(self, name: str) -> None:
        raise NotImplementedError

    @contextmanager
    def outage(self) -> Iterator[None]:
        """The process is down within the block. A kill would make Azurite forget its last seconds."""
        self._process.terminate()
        self._process.wait(SECONDS)
        try:
            yield
        finally:
            self._start()

    def _start(self) -> None:
        guard = ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []
        command, environment = self._program()
        # Both programs also take settings from the environment, so they inherit none.
        environment |= {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                guard + command, cwd=self.directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        wait_for("the emulator to open its port", self._is_listening, SECONDS)

    def _is_listening(self) -> bool:
        if self._process.poll() is not None:
            raise RuntimeError(f"the emulator has ended:\n{(self.directory / 'log').read_text()[-2000:]}")
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0

    def _program(self) -> tuple[list[str], dict[str, str]]:
        """The command and its environment."""
        raise NotImplementedError

    def _parameters(self) -> dict[str, str]:
        raise NotImplementedError

    def _create_bucket(self) -> None:
        raise NotImplementedError


class Azurite(Emulator):
    """It checks the signature of each request."""

    scheme, account = "azure", "basalt"
    # With the characters of base64 that a URL escapes.
    key = "KeyOfTheBackupTest+/0w=="
    secrets = ["KeyOfTheBackupTest"]
    _VERSION = "2019-12-12"

    def _program(self):
        command = ["node", os.environ["BASALT_AZURITE"], "--disableTelemetry"]
        command += ["--blobHost", HOST, "--blobPort", str(self.port), "--location", str(self.directory)]
        return command, {"AZURITE_ACCOUNTS": f"{self.account}:{self.key}"}

    def _parameters(self):
        return {"endpoint": f"{self.origin}/{self.account}", "account-name": self.account, "account-key": self.key}

    def _sign(self, *lines: str) -> str:
        return base64.b64encode(hmac.digest(base64.b64decode(self.key), "\n".join(lines).encode(), "sha256")).decode()

    def sas_token(self, permissions: str = "rwdlac", expiry: str = "2100-01-01T00:00:00Z") -> str:
        """A shared access signature for the account's blobs."""
        signature = self._sign(self.account, permissions, "b", "sco", "", expiry, "", "", self._VERSION, "")
        fields = {"sv": self._VERSION, "ss": "b", "srt": "sco", "sp": permissions, "se": expiry, "sig": signature}
        return urlencode(fields)

    def names(self, prefix):
        url = f"{self.origin}/{self.account}/{BUCKET}?restype=container&comp=list&prefix={quote(prefix)}"
        return re.findall("<Name>(.*?)</Name>", _send(urllib.request.Request(f"{url}&{self.sas_token()}")))

    def remove(self, name):
        url = f"{self.origin}/{self.account}/{BUCKET}/{quote(name)}?{self.sas_token()}"
        _send(urllib.request.Request(url, method="DELETE"))

    def _create_bucket(self):
        url = f"{self.origin}/{self.account}/{BUCKET}?restype=container&{self.sas_token()}"
        _send(urllib.request.Request(url, method="PUT"))


class _TokenRequest(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def respond(self):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        if self.path == "/token":
            status, answer = 200, {"access_token": FakeGcs.TOKEN, "token_type": "Bearer", "expires_in": 3600}
        else:
            status, answer = 400, {"error": "invalid_grant", "error_description": "the account is unknown"}
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = respond


class FakeGcs(Emulator):
    """It checks no credentials. A mock beside it gives tokens to the service account of `url`, and to no other."""

    scheme = "gcs"
    TOKEN = "token-of-the-backup-test"

    def __enter__(self):
        generate = ["openssl", "genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"]
        self._private_key = subprocess.run(generate, check=True, capture_output=True, text=True).stdout
        self.secrets = [self.TOKEN, self._private_key.splitlines()[10]]
        self._tokens = ThreadingHTTPServer((HOST, 0), _TokenRequest)
        threading.Thread(target=self._tokens.serve_forever, daemon=True).start()
        self._credentials = self.credentials_file("token")
        mock = f"{HOST}:{self._tokens.server_port}"
        self.environment = {"GOOGLE_APPLICATION_CREDENTIALS": self._credentials, "GCE_METADATA_HOST": mock}
        return super().__enter__()

    def __exit__(self, *_):
        super().__exit__()
        self._tokens.shutdown()
        self._tokens.server_close()

    def credentials_file(self, name: str, **changes: str) -> str:
        """Writes the key of a service account whose token URL ends in `name`, and returns the path."""
        account = {"type": "service_account", "project_id": "test", "client_email": f"{name}@test.invalid"}
        account |= {"private_key_id": "1", "private_key": self._private_key}
        account |= {"token_uri": f"http://{HOST}:{self._tokens.server_port}/{name}"}
        path = self.directory / f"{name}.json"
        path.write_text(json.dumps(account | changes))
        return str(path)

    def names(self, prefix):
        page = _send(urllib.request.Request(f"{self.origin}/storage/v1/b/{BUCKET}/o?prefix={quote(prefix)}"))
        return [item["name"] for item in json.loads(page).get("items", [])]

    def remove(self, name):
        url = f"{self.origin}/storage/v1/b/{BUCKET}/o/{quote(name, safe='')}"
        _send(urllib.request.Request(url, method="DELETE"))

    def _program(self):
        command = [os.environ["BASALT_FAKE_GCS"], "-scheme", "http", "-host", HOST, "-port", str(self.port)]
        command += ["-public-host", f"{HOST}:{self.port}", "-external-url", self.origin]
        return [*command, "-backend", "filesystem", "-filesystem-root", str(self.directory / "data")], {}

    def _parameters(self):
        return {"endpoint": f"{self.origin}/storage/v1/", "credentials-file": self._credentials}

    def _create_bucket(self):
        body, headers = json.dumps({"name": BUCKET}).encode(), {"Content-Type": "application/json"}
        _send(urllib.request.Request(f"{self.origin}/storage/v1/b?project=test", body, headers))


def _run(command: list[str]) -> int:
    with TemporaryDirectory() as place, Azurite(Path(place, "azure")) as azure, FakeGcs(Path(place, "gcs")) as gcs:
        urls = {"BASALT_TEST_AZURE_URL": azure.url("suite"), "BASALT_TEST_GCS_URL": gcs.url("suite")}
        return subprocess.call(command, env=os.environ | urls)


if __name__ == "__main__":
    sys.exit(_run(sys.argv[1:]))
