"""Encryption at rest with a master key in the KMS of Google or Azure, played by a mock on loopback."""

import base64
import json
import os
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import pytest
from client.cluster import CALL_SECONDS
from test_encryption import Secrets, assert_refused, launch, running, settings

SECRET = "client-secret-of-the-test"


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return str(crc ^ 0xFFFFFFFF)


class Handler(BaseHTTPRequestHandler):
    """Grants tokens, and keeps each plaintext under a random ciphertext. Versions below `oldest` are destroyed."""

    def do_POST(self):
        body, path = self.rfile.read(int(self.headers["content-length"])), self.path.split("?")[0]
        if path.endswith("/token"):
            answer = SECRET.encode() in body and {"access_token": "granted", "expires_in": 3600}
        else:
            vendor = self.google if path.startswith("/v1/") else self.azure
            answer = self.headers["authorization"] == "Bearer granted" and vendor(path, json.loads(body))
        self.send_response(200 if answer else 400)
        self.end_headers()
        self.wfile.write(json.dumps(answer or {"error": {"status": "INVALID_ARGUMENT"}}).encode())

    def encrypt(self, key, plaintext):
        ciphertext = os.urandom(48)
        self.server.plaintexts[key, self.server.version, ciphertext] = plaintext
        return ciphertext

    def decrypt(self, key, version, ciphertext):
        return version >= self.server.oldest and self.server.plaintexts.get((key, version, ciphertext))

    def google(self, path, request):
        def field(name, data):
            return {name: base64.b64encode(data).decode(), f"{name}Crc32c": crc32c(data)}

        key, action = path.split(":")
        if action == "encrypt":
            plaintext = base64.b64decode(request["plaintext"])
            is_verified = request["plaintextCrc32c"] == crc32c(plaintext)
            return field("ciphertext", self.encrypt(key, plaintext)) | {"verifiedPlaintextCrc32c": is_verified}
        for version in range(self.server.version + 1):
            if plaintext := self.decrypt(key, version, base64.b64decode(request["ciphertext"])):
                return field("plaintext", plaintext) | {"usedPrimary": version == self.server.version}
        return None

    def azure(self, path, request):
        key, *asked, action = path.split("/")[2:]
        if action == "encrypt" and not self.server.azure_encrypts:
            return None
        version, value = (
            int(asked[0]) if asked else self.server.version,
            base64.urlsafe_b64decode(request["value"] + "=="),
        )
        value = self.encrypt(key, value) if action == "encrypt" else self.decrypt(key, version, value)
        return value and {
            "kid": f"https://vault/keys/{key}/{version}",
            "value": base64.urlsafe_b64encode(value).decode(),
        }

    def log_message(self, *_):
        pass


@pytest.fixture
def kms(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.plaintexts, server.version, server.oldest = (
            f"http://127.0.0.1:{server.server_port}",
            {},
            0,
            0,
        )
        server.azure_encrypts = True
        monkeypatch.setenv("AZURE_AUTHORITY_HOST", server.url)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_data_keys_follow_rotations_and_move_between_vendors(tmp_path, kms):
    user = {"type": "authorized_user", "client_id": "c", "client_secret": SECRET, "refresh_token": "r"}
    (tmp_path / "google.json").write_text(json.dumps(user | {"token_uri": f"{kms.url}/token"}))
    google = (
        '{ type = "kms", vendor = "gcp", key-id = "projects/p/locations/l/keyRings/r/cryptoKeys/k", '
        f'endpoint = "{kms.url}", gcp.credential-file-path = "{tmp_path}/google.json" }}'
    )
    azure = (
        f'{{ type = "kms", vendor = "azure", key-id = "k", azure = {{ keyvault-url = "{kms.url}", '
        f'tenant-id = "t", client-id = "c", client-secret = "{SECRET}" }} }}'
    )
    secrets = Secrets()
    # Each start has a new version of the key, and needs the one of the start before.
    for version, (key, previous) in enumerate(
        [(google, None), (google, None), (azure, google), (azure, None), (google, azure)]
    ):
        kms.version, kms.oldest = version, version - 1
        with running(tmp_path, settings(key=key, previous=previous)) as cluster:
            secrets.write(cluster)
            secrets.assert_whole(cluster)
            with urlopen(f"{cluster.stores[0].status}/config", timeout=CALL_SECONDS) as response:
                assert SECRET not in response.read().decode() + "".join(
                    log.read_text() for log in tmp_path.glob("*.log")
                )
    assert_refused(tmp_path, settings(key=azure), "failed to decrypt the data keys")
    assert secrets.leaks(tmp_path) == []


def test_azure_warns_of_an_unused_hsm_and_of_a_rotation_that_it_cannot_follow(tmp_path, kms):
    azure = (
        f'{{ type = "kms", vendor = "azure", key-id = "k", azure = {{ keyvault-url = "{kms.url}", hsm-name = "h", '
        f'tenant-id = "t", client-id = "c", client-secret = "{SECRET}" }} }}'
    )
    secrets = Secrets()
    with running(tmp_path, settings(key=azure)) as cluster:
        secrets.write(cluster)
    kms.version, kms.azure_encrypts = 1, False
    with running(tmp_path, settings(key=azure)) as cluster:
        secrets.assert_whole(cluster)
    for role in "pd", "node":
        log = (tmp_path / f"{role}.log").read_text()
        assert "keep this one enabled" in log and "master-key.azure.hsm-name has no effect" in log


def test_a_key_that_cannot_decrypt_stops_the_first_start(tmp_path, kms):
    azure = (
        f'{{ type = "kms", vendor = "azure", key-id = "k", azure = {{ keyvault-url = "{kms.url}", '
        f'tenant-id = "t", client-id = "c", client-secret = "{SECRET}" }} }}'
    )
    kms.oldest = 1
    with ExitStack() as stack:
        assert launch(stack, tmp_path, settings(key=azure), None).process.wait(60) != 0
    assert "does not decrypt a new key" in (tmp_path / "pd.log").read_text()
