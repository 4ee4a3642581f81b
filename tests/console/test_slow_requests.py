"""The console names the cause of a slow request."""

import json
import os
import re
import urllib.request

from client.calls import pessimistic_lock
from client.patience import wait_for
from client.protos import kv
from playwright.sync_api import expect
from support import HTML, screenshot


def causes(page, command: str):
    return page.locator("#slow-requests tbody tr", has_text=command).locator(".cause")


def test_a_held_lock_is_named_with_its_holder(start, console):
    with start() as (cluster, about):
        page = console(about["pd"])
        key, primary, holder = HTML.encode(), b"order/1\xff", cluster.timestamps(2)
        client = cluster.client(key)
        assert not client.ask(pessimistic_lock(holder, holder, key, primary=primary)).errors
        assert client.ask(pessimistic_lock(holder + 1, holder + 1, key, wait_timeout=500)).errors
        expect(causes(page, "KvPessimisticLock").first).to_contain_text("Lock wait")
        expect(page.locator(".holder")).to_have_text(rf"{HTML} held by transaction {holder}, primary order/1\xff")
        expect(page.locator("main img")).to_have_count(0)
        screenshot(page, "held-lock")


def test_a_slow_disk_is_named(start, console, tmp_path, monkeypatch):
    delay = tmp_path / "delay"
    monkeypatch.setenv("BASALT_PLANT_WHILE", os.fspath(delay))
    with start(flags=["--inject-fault", "slow"]) as (cluster, about):
        page = console(about["pd"])
        client = cluster.client(b"k")
        delay.write_text("300")
        assert not client.ask(kv.RawPutRequest(key=b"k", value=b"v")).HasField("region_error")
        delay.unlink()
        expect(causes(page, "RawPut")).to_have_text([re.compile("^Log sync")])


def test_a_cold_read_is_named(start, console, tmp_path):
    keys = [b"key%05d" % number for number in range(2000)]
    with start(keeps_data=True) as (cluster, _):
        for key in keys[::100]:
            pairs = [kv.KvPair(key=key + b"%02d" % number, value=os.urandom(8000)) for number in range(100)]
            assert not cluster.client(key).ask(kv.RawBatchPutRequest(pairs=pairs)).HasField("region_error")
    # After a restart, all data is in SSTs and none in the block cache.
    with start() as (cluster, about):
        page = console(about["pd"])
        setting = json.dumps({"basalt.slow-request-threshold": "0s"}).encode()
        urllib.request.urlopen(f"{cluster.stores[0].status}/config", data=setting, timeout=30).close()
        client = cluster.client(b"k")
        unread = (key + b"%02d" % number for number in range(0, 100, 4) for key in keys[::100])

        def is_named() -> bool:
            """False if the machine was so busy that the read waited longer for a CPU than for the disk."""
            for path in (tmp_path / "cluster" / "data").rglob("*.sst"):
                with path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            client.ask(kv.RawGetRequest(key=next(unread)))
            page.wait_for_timeout(500)
            return any(text.startswith("Cache miss") for text in causes(page, "RawGet").all_text_contents())

        wait_for("a cold read", is_named)


def test_the_requests_of_a_batch_share_a_row(start, console):
    def slow(total_us: int, stage: str = "log_sync", **fields) -> dict:
        request = {"time_ms": 9000, "store": 1, "core": 0, "region": 2, "command": "KvCommit", "lock": None}
        return {**request, "total_us": total_us, "stages": [[stage, total_us]], **fields}

    batch = [slow(200_000), slow(300_000, time_ms=8999), slow(200_000, region=3)]
    others = [slow(5, core=1), slow(5, "queue"), slow(5, command="KvGet"), slow(5, time_ms=0)]
    with start() as (_, about):
        page = console(about["pd"])
        requests = {"slow_requests": [batch[0], *others, *batch[1:]]}
        page.route("**/console/data/state", lambda route: route.fulfill(json={**route.fetch().json(), **requests}))
        rows = page.locator("#slow-requests tbody tr")
        expect(rows).to_have_count(1 + len(others))
        expect(rows.first.locator("td")).to_contain_text(["KvCommit \u00d7 3", "region 2 and 1 other", "300 ms"])
        page.unroute_all(behavior="wait")
