"""SeaweedFS on loopback, as an S3 server with one bucket."""

import json
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.process import HOST, Process, free_port, is_listening

BUCKET = "backups"
ACCESS_KEY = "backup-test"
SECRET_KEY = "secret-of-the-backup-test"


class S3Server:
    """The gateway is a process of its own, so that it restarts quickly."""

    secrets = (SECRET_KEY,)

    def __init__(self, weed: Path, directory: Path) -> None:
        directory.mkdir()
        self._port, self._filer_port = free_port(), free_port()
        self._grpc_ports = {name: free_port() for name in ("master", "volume", "filer")}
        # SeaweedFS looks for its configuration in the home directory.
        environment = {"HOME": str(directory)}
        # By default it binds to the machine's address or to all, and has sockets in /tmp.
        store = [weed, "server", f"-dir={directory}", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false"]
        store += [f"-master.port={free_port()}", f"-volume.port={free_port()}", f"-filer.port={self._filer_port}"]
        store += [f"-{name}.port.grpc={port}" for name, port in self._grpc_ports.items()]
        store += ["-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=32", "-volume.minFreeSpace=0"]
        store += ["-filer", "-filer.localSocket=filer.sock"]
        self._store = Process("store", directory, store, environment)

        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        filer = f"{HOST}:{self._filer_port}.{self._grpc_ports['filer']}"
        gateway = [weed, "s3", f"-filer={filer}", "-config=s3.json", "-iam=false", "-localSocket=s3.sock"]
        gateway += [f"-ip.bind={HOST}", f"-port={self._port}", f"-port.grpc={free_port()}", "-port.iceberg=0"]
        self._gateway = Process("gateway", directory, gateway, environment)

    def start(self) -> None:
        self._store.start()
        self._store.wait_until("to create the bucket", self._create_bucket)
        self._start_gateway()

    def _create_bucket(self) -> bool:
        """A bucket is a directory of the filer."""
        try:
            self._call_filer("POST", "")
        except OSError:
            return False
        return True

    def remove(self, url: str, name: str) -> None:
        """Removes a file under a `url` of this server."""
        self._call_filer("DELETE", f"{urllib.parse.urlsplit(url).path[1:]}/{name}")

    def _call_filer(self, method: str, path: str) -> None:
        request = urllib.request.Request(f"http://{HOST}:{self._filer_port}/buckets/{BUCKET}/{path}", method=method)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30).close()

    def _start_gateway(self) -> None:
        self._gateway.start()
        self._gateway.wait_until("to open its port", lambda: is_listening(self._port))

    @contextmanager
    def outage(self) -> Iterator[None]:
        self._gateway.kill()
        yield
        self._start_gateway()

    def kill(self) -> None:
        self._gateway.kill()
        self._store.kill()
        # No flag moves these sockets.
        for name, port in self._grpc_ports.items():
            Path(f"/tmp/seaweedfs-{name}-grpc-{port}.sock").unlink(missing_ok=True)

    def url(self, prefix: str) -> str:
        """It has all settings, so that no client looks for a region or for credentials elsewhere."""
        server = f"endpoint=http://{HOST}:{self._port}&region=us-east-1&force-path-style=true"
        return f"s3://{BUCKET}/{prefix}?{server}&access-key={ACCESS_KEY}&secret-access-key={SECRET_KEY}"
