"""The console shows a cluster's health, load and operators, and treats all of its text as text."""

import json
import os
import re
import signal
import time
import urllib.request

import pytest
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.process import dev, stopped
from client.protos import metapb, pdpb
from playwright.sync_api import Error, expect
from support import HTML, load, screenshot
from tools import create_certificates


def leader_member(about: dict) -> dict:
    with urllib.request.urlopen(f"http://{about['pds'][0]['address']}/pd/api/v1/leader", timeout=30) as response:
        url = json.load(response)["client_urls"][0]
    return next(member for member in about["pds"] if url.endswith(member["address"]))


def hover_heat_map(page, height: float) -> None:
    """Points at the newest column, at a fraction of the height."""
    area = page.locator("#heat-map .u-over")
    area.scroll_into_view_if_needed()
    box = area.bounding_box()
    # Mouse events truncate to whole pixels, and a row may be less than two pixels high.
    page.mouse.move(box["x"] + box["width"] - 2, round(box["y"] + box["height"] * height))


def test_a_cluster_under_load_and_then_an_outage(start, console):
    with start(nodes=3, pds=3, cores=2) as (cluster, about):
        for store, zone in zip(cluster.stores, "abc", strict=True):
            cluster.http(f"store/{store.id}/label", {"zone": zone})
        leader = leader_member(about)
        follower = next(member for member in about["pds"] if member is not leader)
        page = console(follower["address"])
        health = page.locator("#health")
        expect(health.locator("h2")).to_have_text("Healthy")
        expect(health).to_contain_text("3 of 3 nodes up · 3 of 3 PD members up")
        expect(page.locator(".zone h3")).to_have_text(["Zone a", "Zone b", "Zone c"])
        expect(page.locator(".core")).to_have_count(6)

        with load(about["pd"], "batched-get", 2000, 1000), load(about["pd"], "batched-put", 200, 1000):
            expect(page.locator("#throughput .u-value")).to_have_text(["now", re.compile("K$"), re.compile(r"^\d{3}$")])
            expect(page.locator("#latency .u-value")).to_have_text(["now", *[re.compile(r"^[\d.]+ [µm]?s$")] * 4])
            expect(page.locator(".region.leader")).not_to_have_count(0)
            expect(page.locator("#heat-map-detail")).to_contain_text(re.compile(r"a load of [\d.]+K"))
            screenshot(page, "healthy")

        killed = time.monotonic()
        for store in cluster.stores[1:]:
            os.kill(store.pid, signal.SIGKILL)
        report = Ctl(about["pd"]).run("health").stdout
        for store in cluster.stores[1:]:
            assert f"store {store.id} ({store.address}) is" in report
            expect(health).to_contain_text(f"Store {store.id} ({store.address}) has sent no heartbeat")
        expect(health).to_contain_text("without a quorum")
        print(f"the console showed the outage after {time.monotonic() - killed:.1f} s")
        expect(health.locator("h2")).to_have_text("Unhealthy")
        expect(page.locator(".node.problem .status")).to_have_text(["Disconnected"] * 2)
        screenshot(page, "outage")

        with stopped(*(member["pid"] for member in about["pds"] if member is not follower)):
            expect(health.locator("h2")).to_have_text("No data from PD")
            page.reload()
            expect(health.locator("h2")).to_have_text("No data from PD")
        expect(health.locator("h2")).to_have_text("Unhealthy")


def test_html_in_keys_labels_and_addresses_stays_text(start, console):
    with start() as (cluster, about):
        cluster.split(b"", HTML.encode())
        page = console(about["pd"])

        # PD refuses such labels today, so they are added to its response.
        def with_html(route):
            state = route.fetch().json()
            state["leader"] = HTML
            state["stores"][0].update(address=HTML, labels=[["zone", HTML], [HTML, HTML]])
            state["operators"] = {"count": 1, "first": [HTML]}
            slow = {"time_ms": 0, "store": 1, "core": 0, "region": 1, "total_us": 5, "lock": None}
            state["slow_requests"] = [{**slow, "command": HTML, "stages": [[HTML, 5]]}]
            route.fulfill(json=state)

        page.route("**/console/data/state", with_html)
        for part in ["#about", ".zone h3", ".node .spread >> nth=0", ".label >> nth=1", "#operators", ".cause"]:
            expect(page.locator(part)).to_contain_text(HTML)
        page.unroute_all(behavior="wait")

        def shows_the_key() -> bool:
            hover_heat_map(page, 0.75)
            return f"{HTML} to (end)" in page.locator("#heat-map-detail").text_content()

        wait_for("the key in the heat map", shows_the_key)
        expect(page.locator("main img")).to_have_count(0)


def test_labels_are_present_and_whole(start, console):
    with start() as (_, about):
        page = console(about["pd"])
        # The last column ends on a tick, so its label is centred on the end of the axis.
        heat_map = {"rows": [{"start_key": "", "regions": 1}], "columns": [{"time_s": 3600, "loads": [1]}]}
        page.route("**/console/data/heat-map", lambda route: route.fulfill(json=heat_map))
        page.add_init_script("""
            const { fillText } = CanvasRenderingContext2D.prototype;
            window.margins = [];
            CanvasRenderingContext2D.prototype.fillText = function (text, x, y) {
              if (text.endsWith("0:00")) margins.push(this.canvas.width - x - this.measureText(text).width / 2);
              fillText.call(this, text, x, y);
            };""")
        page.reload()
        wait_for("the last time label", lambda: page.evaluate("margins.length"))
        assert min(page.evaluate("margins")) >= 0
        expect(page.locator(".core .spread")).to_contain_text(re.compile(r"load \d"))
        page.unroute_all(behavior="wait")


def test_a_running_operator_is_listed(start, console):
    with start(nodes=3) as (cluster, about):
        wait_for("three replicas", lambda: len(cluster.place(b"k").region.peers) == 3)
        page = console(about["pd"])
        expect(page.locator("#health h2")).to_have_text("Healthy")
        place = cluster.place(b"k")
        target = next(peer for peer in place.region.peers if peer.id != place.leader.id)
        with stopped(*(store.pid for store in cluster.stores)):
            operator = {"name": "remove-peer", "region_id": place.region.id, "store_id": target.store_id}
            cluster.http("operators", operator)
            expect(page.locator("#operators")).to_contain_text("remove-peer")


def test_100000_regions_fit_in_a_small_page(start, console):
    regions, hot = 100_000, 75_000
    with start() as (cluster, about):
        cluster.http("config", {"max-replicas": 1, "merge-schedule-limit": 0})
        # The real node reports that it is idle, which would refute the load of a made-up region on it.
        own = cluster.pd.GetStore(pdpb.GetStoreRequest(header=cluster.header, store_id=cluster.stores[0].id)).store
        other = metapb.Store(id=3_000_000, address="127.0.0.1:0", version=own.version, git_hash=own.git_hash)
        assert not cluster.pd.PutStore(pdpb.PutStoreRequest(header=cluster.header, store=other)).header.error.type

        def heartbeat(number: int) -> pdpb.RegionHeartbeatRequest:
            def bound(number: int) -> bytes:
                return encoded(b"user%06d" % number) if 0 < number < regions else b""

            peer = metapb.Peer(id=2_000_000 + number, store_id=other.id if number == hot else own.id)
            region = metapb.Region(id=1_000_000 + number, start_key=bound(number), end_key=bound(number + 1))
            region.region_epoch.version = region.region_epoch.conf_ver = 1000
            region.peers.append(peer)
            queries = pdpb.QueryStats(Get=60 * 5000 if number == hot else 0)
            fields = {"leader": peer, "term": 6, "approximate_size": 100 << 20, "query_stats": queries}
            return pdpb.RegionHeartbeatRequest(header=cluster.header, region=region, **fields)

        # The node's own region is replaced by these, which exist only in PD.
        list(cluster.pd.RegionHeartbeat(map(heartbeat, range(regions)), timeout=120))
        page = console(about["pd"])
        expect(page.locator("#health")).to_contain_text("100,000 regions")
        expect(page.locator("#heat-map-detail")).to_contain_text("a load of 5K")

        def shows_the_hot_row() -> bool:
            hover_heat_map(page, 71.5 / 96)
            detail = page.locator("#heat-map-detail").text_content()
            return "load 5K · user073982 to user075024 (1,042 regions)" in detail

        wait_for("the hot row", shows_the_hot_row)
        page.evaluate("document.body.style.paddingTop = '10px'")
        wait_for("the same row after the map has moved", shows_the_hot_row)
        assert page.locator("*").count() < 500
        for name in ["state", "heat-map"]:
            assert len(page.request.get(f"http://{about['pd']}/console/data/{name}").body()) < 100_000
        screenshot(page, "100000-regions")


def test_the_console_needs_a_client_certificate(tmp_path, browser, console):
    create_certificates(tmp_path / "tls", "basalt")
    files = {name: tmp_path / "tls" / f"{name}.pem" for name in ["ca", "basalt", "basalt-key"]}
    config = '[security]\nca-path = "{ca}"\ncert-path = "{basalt}"\nkey-path = "{basalt-key}"\n'.format_map(files)
    with dev(tmp_path / "cluster", config=config) as about:
        origin = f"https://{about['pd']}"
        certificate = {"origin": origin, "certPath": files["basalt"], "keyPath": files["basalt-key"]}
        page = console(about["pd"], "https", client_certificates=[certificate], ignore_https_errors=True)
        expect(page.locator("#health")).to_contain_text("1 of 1 node up")
        expect(page.locator("#usage")).to_contain_text(re.compile("started to count|No requests|Requests"))
        ctl = Ctl(about["pd"], f"--cacert={files['ca']}", f"--cert={files['basalt']}", f"--key={files['basalt-key']}")
        ctl("put", "k", "v")
        expect(page.locator("#usage tbody tr", has_text="no tag").locator(".user").first).to_have_text("basalt")
        stranger = browser.new_context(ignore_https_errors=True)
        with pytest.raises(Error, match="ERR_"):
            stranger.new_page().goto(f"{origin}/console")
        stranger.close()
