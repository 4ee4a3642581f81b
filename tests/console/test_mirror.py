"""The console shows a cluster's role in a mirror, and the lag."""

import re

from client.mirrors import two_sites
from playwright.sync_api import expect
from support import screenshot


def test_the_role_and_the_lag_show_while_there_is_a_mirror(tmp_path, console):
    with two_sites(tmp_path) as mirror:
        primary, standby = mirror.source.pd_address, mirror.target.pd_address
        page, other = console(standby), console(primary)
        expect(page.locator("#health")).to_contain_text("1 of 1 node up")
        expect(page.locator("#mirror")).to_be_hidden()

        mirror("start")
        expect(page.locator("#mirror p")).to_have_text(f"Role: standby · paired with {primary} · no complete copy yet")
        expect(page.locator("#health")).to_contain_text("has no complete copy yet")
        with mirror.running():
            for shown, role in (page, "standby"), (other, "primary"):
                expect(shown.locator("#mirror p")).to_have_text(re.compile(rf"^Role: {role} .* lag [\d.]+ [µm]?s$"))
            expect(page.locator("#mirror")).to_be_visible()
            screenshot(page, "mirror")
            mirror("promote", "--trial")
            expect(page.locator("#health")).to_contain_text("A trial has run for")
            expect(other.locator("#mirror p")).to_contain_text("that cluster is in a trial")
        mirror("stop")
        expect(page.locator("#mirror")).to_be_hidden()
