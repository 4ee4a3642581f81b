"""The console names who is using the nodes."""

import json
import os
import re
import signal
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from client.patience import wait_for
from client.protos import kv, metapb, pdpb
from playwright.sync_api import expect
from support import HTML, screenshot

SQL_DIGEST, PLAN_DIGEST = b"\xab" * 32, b"\xcd" * 32
TIDB_TAG = b"\x0a\x20" + SQL_DIGEST + b"\x12\x20" + PLAN_DIGEST + b"\x18\x01"
ROWS = 5000


@contextmanager
def repeating(*actions: Callable[[], object]) -> Iterator[None]:
    """Runs each action about 20 times per second within the block, for at most five minutes."""
    stop = threading.Event()

    def repeat(action: Callable[[], object]) -> None:
        for _ in range(6000):
            if stop.wait(0.05):
                return
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        threads = [pool.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            stop.set()
        for thread in threads:
            thread.result()


def test_the_one_of_three_clients_that_scans_is_named(start, console):
    with start("[storage]\napi-version = 2\n", cores=2) as (cluster, about):
        cluster.api_version = kv.V2
        url = f"http://{about['pd']}/pd/api/v2/keyspaces"
        with urllib.request.urlopen(url, b'{"name": "reports"}', timeout=30) as response:
            own, default = b"r" + json.load(response)["id"].to_bytes(3, "big"), b"r\0\0\0"

        def ask(key: bytes, request, **marks):
            # PD may split the regions at the bounds of the keyspaces at any time.
            def attempt():
                response = cluster.client(key).using(**marks).ask(request)
                return None if response.HasField("region_error") else response

            return wait_for("a response", attempt)

        pairs = [kv.KvPair(key=own + b"row%05d" % number, value=b"v" * 100) for number in range(ROWS)]
        ask(own + b"row", kv.RawBatchPutRequest(pairs=pairs))
        scan = kv.RawScanRequest(start_key=own + b"row", end_key=own + b"s", limit=ROWS, key_only=True)
        get, put = kv.RawGetRequest(key=default + b"k"), kv.RawPutRequest(key=default + b"k", value=b"v")
        with repeating(
            lambda: ask(default + b"k", get, resource_group_tag=TIDB_TAG),
            lambda: ask(own + b"row", scan, resource_group_tag=HTML.encode(), request_source="nightly-report"),
            lambda: ask(default + b"k", put),
        ):
            page = console(about["pd"])
            rows = page.locator("#usage tbody tr")
            expect(rows).to_have_count(3)
            expect(rows.first.locator(".tag")).to_have_text(f"{HTML}source nightly-report")
            expect(rows.first.locator(".keyspace")).to_have_text("reports")
            expect(page.locator(".totals-keyspace bdi")).to_have_text(["reports", "DEFAULT"])
            expect(rows.filter(has_text=f"SQL digest {SQL_DIGEST.hex()}")).to_contain_text(PLAN_DIGEST.hex())
            expect(rows.filter(has_text="no tag, RawPut")).to_contain_text(re.compile(r"127\.0\.0\.1port \d+"))
            expect(page.locator("main img")).to_have_count(0)
            screenshot(page, "usage")


def test_nodes_that_do_not_report_are_named(start, console):
    with start() as (cluster, about):
        [node] = cluster.stores
        known = cluster.pd.GetStore(pdpb.GetStoreRequest(header=cluster.header, store_id=node.id), timeout=30).store
        os.kill(node.pid, signal.SIGSTOP)
        try:
            page = console(about["pd"])
            note = page.locator("#usage .not-reporting")
            expect(note).to_contain_text(f"Store {node.id} ({node.address}) does not report: failed to read its status")
            misplaced = metapb.Store()
            misplaced.CopyFrom(known)
            misplaced.status_address = about["pd"]
            registered = cluster.pd.PutStore(pdpb.PutStoreRequest(header=cluster.header, store=misplaced), timeout=30)
            assert not registered.header.HasField("error"), registered
            expect(note).to_contain_text("status 404")
        finally:
            os.kill(node.pid, signal.SIGCONT)
