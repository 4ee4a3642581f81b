"""CPU profiles of nodes and PD: Go's pprof reads them, and their signals disturb no request."""

import gzip
import os
import re
import shutil
import socket
import subprocess
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from xml.etree import ElementTree

import pytest
from client.backups import write
from client.patience import wait_for

PROFILE = "/debug/pprof/profile"


def fetch(url, headers=None):
    """Returns the status and the body."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers or {}), timeout=120) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


@contextmanager
def load(cluster, key):
    """Keeps the node and PD busy, and fails if a request does."""
    stop = threading.Event()

    def work():
        for number in range(1_000_000):
            pairs = {key + b"%d" % (number % 100): os.urandom(2000)}
            write(cluster, pairs)
            cluster.http("regions")
            if stop.is_set():
                return

    with ThreadPoolExecutor() as pool:
        running = pool.submit(work)
        try:
            yield
        finally:
            stop.set()
        running.result()


def test_go_tool_pprof_shows_the_functions_of_a_node_and_of_pd(cluster, key, tmp_path):
    if not shutil.which("go"):
        pytest.skip("Go is not installed")
    # Go compiles the tool at its first use, which must not count as a wait for samples.
    subprocess.run(["go", "tool", "-n", "pprof"], capture_output=True, timeout=600, check=True)

    def shows(address, crate):
        url = f"{address}{PROFILE}?seconds=1&frequency=999"
        command = ["go", "tool", "pprof", "-top", "-nodefraction=0", "-timeout=120", url]
        environment = {**os.environ, "PPROF_TMPDIR": str(tmp_path)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
        assert done.returncode == 0 and "Type: cpu" in done.stdout, done.stderr
        # Only an unwound stack has the thread's first function.
        return re.search(rf"\b{crate}::", done.stdout) and "thread_start" in done.stdout

    # On a busy machine, one second may yield few samples.
    with load(cluster, key):
        wait_for("the node's functions", lambda: shows(cluster.stores[0].status, "shard"))
        wait_for("PD's functions", lambda: shows(f"http://{cluster.pd_address}", "pd"))


@pytest.mark.parametrize("backend", ["uring", "glommio", "epoll"])
def test_no_request_fails_during_a_profile(start, backend):
    with start(f"profile-{backend}", cores=2, flags=["--io", backend]) as cluster:

        def titles():
            status, svg = fetch(f"{cluster.stores[0].status}{PROFILE}?seconds=1&frequency=1000")
            assert status == 200, svg
            return "".join(title.text for title in ElementTree.fromstring(svg).findall(".//{*}title"))

        with load(cluster, b"k"):
            wait_for("the node's functions in a flame graph", lambda: "shard::" in titles())
        # A profile does not hold up the shutdown, whose failure would fail this test.
        waiting = begin(cluster.stores[0].status)
    assert waiting.recv(12) in (b"HTTP/1.1 503", b"")
    waiting.close()


def begin(address):
    """Starts a profile of five minutes, and returns its connection."""
    host, port = address.split("//")[-1].split(":")
    for _ in range(10):
        connection = socket.create_connection((host, int(port)), timeout=60)
        connection.sendall(f"GET {PROFILE}?seconds=300 HTTP/1.1\r\nHost: basalt\r\n\r\n".encode())
        status, body = fetch(f"{address}{PROFILE}?seconds=1")
        if status == 409:
            assert b"another CPU profile" in body
            return connection
        # The second request has overtaken the first.
        connection.close()
    raise AssertionError("two profiles ran at once")


def test_a_client_that_leaves_ends_its_profile(cluster):
    address = cluster.stores[0].status
    begin(address).close()
    wait_for("the next profile", lambda: fetch(f"{address}{PROFILE}?seconds=1")[0] == 200)


def test_the_requests_of_tidb_get_protobuf(cluster):
    urls = [f"{cluster.stores[0].status}{PROFILE}", f"http://{cluster.pd_address}/pd/api/v1{PROFILE}"]
    with ThreadPoolExecutor() as pool:
        responses = pool.map(lambda url: fetch(f"{url}?seconds=1", {"Content-Type": "application/protobuf"}), urls)
    for status, body in responses:
        assert status == 200 and b"nanoseconds" in gzip.decompress(body)


@pytest.mark.parametrize(
    "path, status, text",
    [
        ("profile?seconds=0", 400, "1 to 300"),
        ("profile?seconds=301", 400, "1 to 300"),
        ("profile?seconds=-1", 400, "seconds"),
        ("profile?frequency=0", 400, "1 to 1000"),
        ("profile?frequency=4294967395", 400, "1 to 1000"),
        ("profile?format=png", 400, "format"),
        ("heap", 404, "memory budget"),
        ("goroutine?debug=2", 404, PROFILE),
    ],
)
def test_an_impossible_profile_is_refused_with_the_reason(cluster, path, status, text):
    for address in cluster.stores[0].status, f"http://{cluster.pd_address}":
        response = fetch(f"{address}/debug/pprof/{path}")
        assert response[0] == status and text in response[1].decode()
