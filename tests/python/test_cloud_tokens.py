"""A node sends the tokens of its own cloud credentials only to endpoints that its operator has named.

All servers are mocks on loopback, and all credentials are made up.
"""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from client.protos import ImportStub, encryptionpb, sst

TOKEN = "token-of-the-node"


class Handler(BaseHTTPRequestHandler):
    """Grants tokens. Records the headers of all other requests, and refuses them."""

    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        is_grant = self.path.endswith("/token")
        body = json.dumps({"access_token": TOKEN, "expires_in": 3600}).encode() if is_grant else b""
        if not is_grant:
            self.server.seen.append(str(self.headers))
        self.send_response(200 if is_grant else 404)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_HEAD = do_POST

    def log_message(self, *_):
        pass


@contextmanager
def mock():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.seen = f"http://127.0.0.1:{server.server_port}", []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def site(start, folder):
    """A cluster whose node has credentials of each provider, a listed server, and another one."""
    with mock() as listed, mock() as foreign, pytest.MonkeyPatch.context() as patch:
        user = {"type": "authorized_user", "client_id": "c", "client_secret": "s", "refresh_token": "r"}
        (folder / "google.json").write_text(json.dumps(user | {"token_uri": f"{listed.url}/token"}))
        variables = {"GOOGLE_APPLICATION_CREDENTIALS": folder / "google.json", "GCE_METADATA_HOST": listed.url[7:]}
        variables |= {"AZURE_TENANT_ID": "t", "AZURE_CLIENT_ID": "c", "AZURE_CLIENT_SECRET": "s"}
        variables |= {"AZURE_AUTHORITY_HOST": listed.url, "AWS_EC2_METADATA_DISABLED": "true"}
        variables |= {"AWS_ACCESS_KEY_ID": "k", "AWS_SECRET_ACCESS_KEY": "s", "AWS_SESSION_TOKEN": TOKEN}
        for name, value in variables.items():
            patch.setenv(name, str(value))
        with start("cloud-tokens", cores=1, config=f'security.credential-endpoints = ["{listed.url}"]') as cluster:
            yield cluster, listed, foreign


def in_storage(kind, **fields):
    return lambda url, _: {"storage_backend": {kind: {"endpoint": url, "bucket": "b", **fields}}}


def in_kms(vendor, key_id):
    def request(url, directory):
        key = {"metadata": {"kms_vendor": vendor.encode(), "kms_ciphertext_key": b"wrapped"}}
        info = {"master_key_based": {"data_key_encrypted_content": [key]}, "encryption_method": encryptionpb.AES256_CTR}
        kms = {"vendor": vendor, "key_id": key_id, "region": "r", "endpoint": url}
        return {"storage_backend": {"local": {"path": str(directory)}}, "master_keys": [{"kms": kms}], "info": info}

    return request


REQUESTS = {
    "s3": in_storage("s3", force_path_style=True),
    "gcs": in_storage("gcs"),
    "azure": in_storage("azure_blob_storage", account_name="a"),
    "aws-kms": in_kms("aws", "key"),
    "google-kms": in_kms("gcp", "projects/p/locations/l/keyRings/r/cryptoKeys/k"),
    "azure-kms": in_kms("azure", "key"),
}


@pytest.mark.parametrize("service", REQUESTS)
def test_a_token_reaches_only_a_listed_endpoint(site, service, tmp_path):
    cluster, listed, foreign = site
    (tmp_path / "file").write_bytes(b"data")

    def apply(server):
        server.seen.clear()
        fields, client = REQUESTS[service](server.url, tmp_path), cluster.client(b"k")
        meta = {"name": "file", "cf": "write", "restore_ts": 2**63, "file_encryption_info": fields.pop("info", None)}
        request = client.filled(sst.ApplyRequest(meta=meta, **fields))
        return ImportStub(client.store.channel).Apply(request, timeout=60).error.message

    refusal = apply(foreign)
    assert foreign.seen == [] and "security.credential-endpoints" in refusal
    refusal = apply(listed)
    assert any(TOKEN in headers for headers in listed.seen), refusal
