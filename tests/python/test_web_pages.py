"""What a browser sends for a foreign page is refused on every HTTP port. Tools and the console are served."""

import http.client
import json

import pytest
from client.cluster import CALL_SECONDS
from client.process import dev

BROWSER = {"User-Agent": "Mozilla/5.0"}
LINK = BROWSER | {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}


@pytest.fixture(scope="module")
def about(folder):
    with dev(folder / "web-pages", cores=1, config='security.browser-hosts = ["Listed.example"]') as about:
        yield about


@pytest.fixture(params=["pd", "status"])
def port(request, about):
    """An address, the path of its settings, and a harmless change of them."""
    if request.param == "pd":
        return about["pd"], "/pd/api/v1/config", {"max-snapshot-count": 7}
    return about["nodes"][0]["status"].removeprefix("http://"), "/config", {"gc.ratio-threshold": 1.5}


def send(address, path, headers, body=None):
    connection = http.client.HTTPConnection(address, timeout=CALL_SECONDS)
    try:
        connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def test_only_tools_and_the_own_origin_change_settings(port):
    address, path, change = port
    before = send(address, path, {})
    for headers in (
        {"Origin": "http://page.example"},
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:1"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "http://page.example", "Host": "page.example", "Sec-Fetch-Site": "same-origin"},
        BROWSER | {"Referer": "http://page.example/form"},
        LINK,
    ):
        assert send(address, path, headers, change)[0] == 403, headers
    assert send(address, path, {}) == before
    for headers in {"Host": "any.example"}, BROWSER | {"Origin": f"http://{address}", "Sec-Fetch-Site": "same-origin"}:
        assert send(address, path, headers, change)[0] == 200, headers
    assert send(address, path, {}) != before


def test_a_browser_reads_only_under_names_that_a_page_cannot_choose(port):
    address, path, _ = port
    for headers in BROWSER, {"User-Agent": "curl", "Accept-Language": "en"}:
        for host in "page.example", "127.0.0.1.page.example", "localhost.page.example:80":
            status, text = send(address, path, headers | {"Host": host})
            assert status == 403 and "security.browser-hosts" in text
        for host in address, "localhost:8080", "[::1]:80", "listed.example:2379":
            assert send(address, path, headers | {"Host": host})[0] == 200, host
    node_js = {"User-Agent": "node", "Accept-Language": "*", "Sec-Fetch-Mode": "cors", "Host": "any.example"}
    for tool in node_js, {"User-Agent": "Mozilla/5.0 (Linux; en-US) PowerShell/7.5.0", "Host": "any.example"}:
        assert send(address, path, tool)[0] == 200


def test_a_foreign_link_opens_a_page_but_starts_no_work(port):
    address, path, _ = port
    assert send(address, path, LINK)[0] == 200
    assert send(address, path, LINK | {"Sec-Fetch-Dest": "iframe"})[0] == 403
    assert send(address, path, LINK | {"Sec-Fetch-Mode": "no-cors"})[0] == 403
    for work in "/debug/pprof/profile", "/region?region=2":
        for headers in LINK, BROWSER | {"Referer": "http://page.example/"}:
            assert send(address, work, headers)[0] == 403
