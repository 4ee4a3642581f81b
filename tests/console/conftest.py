"""A headless Chromium, and clusters whose console it shows."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from client.cluster import Cluster
from client.process import dev
from playwright.sync_api import Browser, Page, expect, sync_playwright

expect.set_options(timeout=60_000)

# The capacity is small, so that PD places replicas on a nearly full disk too.
CONFIG = '[raftstore]\ncapacity = "2GiB"\npd-heartbeat-tick-interval = "2s"\n'


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    # No name resolves, so the browser reaches only the cluster.
    flags = ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    with sync_playwright() as playwright:
        path = os.environ.get("CHROMIUM") or shutil.which("chromium")
        yield playwright.chromium.launch(executable_path=path, args=flags)


@pytest.fixture
def console(browser: Browser) -> Iterator:
    """Opens a member's console. The test fails after an error in a script, a dialog, or a request that is no GET of
    that member."""
    faults, contexts = [], []

    def opened(address: str, scheme: str = "http", **options) -> Page:
        origin = f"{scheme}://{address}/"
        contexts.append(browser.new_context(viewport={"width": 1280, "height": 900}, **options))
        page = contexts[-1].new_page()
        page.on("pageerror", lambda error: faults.append(error))
        page.on("dialog", lambda dialog: faults.append(dialog))
        page.on("console", lambda message: "Content Security Policy" in message.text and faults.append(message.text))
        page.on("request", lambda sent: (sent.method == "GET" and sent.url.startswith(origin)) or faults.append(sent))
        page.goto(f"{origin}console")
        return page

    yield opened
    for context in contexts:
        context.close()
    assert faults == []


@pytest.fixture
def start(tmp_path):
    """Starts a cluster: a context manager that gives a client, and what `dev` says of the cluster."""

    @contextmanager
    def started(config: str = "", **options) -> Iterator[tuple]:
        with dev(tmp_path / "cluster", config=CONFIG + config, **options) as about:
            cluster = Cluster({**about, "pd": about["pd"].split(",")[0]})
            try:
                yield cluster, about
            finally:
                cluster.close()

    return started
