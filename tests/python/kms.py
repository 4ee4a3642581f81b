"""A mock of AWS KMS (moto) on a free loopback port. Pass its endpoint, region and keys to every client explicitly."""

import base64
import json
import select
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

READY_SECONDS = 120

# Prints its port, and serves until its standard input closes. Unlike moto's dispatcher, it offers no other service.
SERVER = """
import logging, sys, threading
from moto.core.exceptions import JsonRESTError
from moto.kms.models import KmsBackend
from moto.server import create_backend_app
from werkzeug.serving import make_server

# For a ciphertext of another key, AWS documents IncorrectKeyException. moto would deny access.
def decrypt(self, ciphertext_blob, encryption_context, key_id=None, with_any_key=KmsBackend.decrypt):
    plaintext, arn = with_any_key(self, ciphertext_blob, encryption_context)
    if key_id and not arn.endswith(self.any_id_to_key_id(key_id)):
        raise JsonRESTError("IncorrectKeyException", "another key has encrypted the ciphertext")
    return plaintext, arn

KmsBackend.decrypt = decrypt
logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = make_server("127.0.0.1", 0, create_backend_app("kms"), threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
"""


@dataclass(frozen=True)
class Kms:
    """A running mock. It checks no signature."""

    endpoint: str
    region: str = "eu-west-1"
    access_key: str = "AKIAKMSOFTHETEST0001"
    secret_access_key: str = "secret-of-the-kms-of-the-test"

    def call(self, action: str, **fields: object) -> dict:
        """Calls an action of the KMS API."""
        scope = f"{self.access_key}/20300101/{self.region}/kms/aws4_request"
        headers = {
            "Authorization": f"AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature=0",
            "Content-Type": "application/x-amz-json-1.1",
            "X-Amz-Target": f"TrentService.{action}",
        }
        request = urllib.request.Request(self.endpoint, json.dumps(fields).encode(), headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return json.loads(response.read() or "{}")

    def create_key(self) -> str:
        """Returns the ID of a new key."""
        return self.call("CreateKey")["KeyMetadata"]["KeyId"]

    def decrypt(self, ciphertext: bytes) -> bytes:
        return base64.b64decode(self.call("Decrypt", CiphertextBlob=base64.b64encode(ciphertext).decode())["Plaintext"])

    def master_key(self, key_id: str) -> str:
        """Returns the value of `security.encryption.master-key` for a key, as an inline TOML table."""
        place = f'key-id = "{key_id}", region = "{self.region}", endpoint = "{self.endpoint}"'
        keys = f'access-key = "{self.access_key}", secret-access-key = "{self.secret_access_key}"'
        return f'{{ type = "kms", {place}, aws = {{ {keys} }} }}'


@contextmanager
def mock_kms() -> Iterator[Kms]:
    """Runs the mock within the block. Its keys end with it."""
    # Without the caller's environment, it finds no real credentials or proxy.
    environment = {"AWS_EC2_METADATA_DISABLED": "true", "PYTHONDONTWRITEBYTECODE": "1"}
    command = [sys.executable, "-c", SERVER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
        try:
            readable, _, _ = select.select([process.stdout], [], [], READY_SECONDS)
            port = process.stdout.readline() if readable else b""
            if not port:
                raise RuntimeError("moto did not start; see its error above")
            yield Kms(f"http://127.0.0.1:{int(port)}")
        finally:
            process.kill()
