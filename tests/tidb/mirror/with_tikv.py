"""client-go between a real TiKV and Basalt."""

import json
from argparse import Namespace
from dataclasses import replace

from harness.cluster import Cluster, Layout
from workloads.checks import expect

from .clients import READ_ONLY, SPARE_KEYS, Bank, Load, act
from .pair import Pair, paired


def _there_and_back(pair: Pair) -> None:
    tikv, basalt = pair.primary, pair.standby
    books, raw_journals = Bank(pair), []
    kinds_of_keys = 2 if pair.keyspace else 1

    def connect_raw() -> list[Load]:
        loads = [Load(pair, pair.primary, "raw-write")] if pair.keyspace else []
        for load in loads:
            load.advance(200)
            raw_journals.append(load.journal)
        return loads

    def check_raw() -> None:
        if raw_journals:
            act(pair, pair.primary, "raw-check", *raw_journals)
            pair.note("the raw keys have their values and TTLs")

    raw = connect_raw()
    act(pair, tikv, "fill")
    pair.start()
    auditor = Load(pair, basalt, "audit")
    books.load.advance(200)
    books.audit(auditor)
    pair.verify()

    # A comparison also counts the raw keys in flight, if they are in a page that has a lasting difference.
    for load in raw:
        load.stop()
    act(pair, tikv, "delete-range")
    expect("the keys that differ after a range delete", pair.differing_keys(), kinds_of_keys * SPARE_KEYS)
    pair.expect_refusal("add --clients-stopped", "switch")
    pair.expect_refusal("needs a clean comparison", "switch", "--clients-stopped")
    expect("the repaired keys", pair.verify_for_switch(), kinds_of_keys * SPARE_KEYS)
    raw = connect_raw()
    pair.expect_refusal("a client still writes", "switch", "--clients-stopped")
    for load in books.load, *raw:
        load.advance()
        load.stop()
    switched_at = pair.switch("--clients-stopped")
    act(pair, basalt, "count", 0)
    check_raw()

    books.follow(switched_at)
    raw = connect_raw()
    act(pair, basalt, "fill")
    pair.runner.kill()
    books.load.advance()
    pair.runner.start()
    pair.verify()
    act(pair, tikv, "count", SPARE_KEYS)
    act(pair, basalt, "delete-range")
    pair.catch_up()
    act(pair, tikv, "count", 0)
    # A forgotten client of the standby.
    act(pair, tikv, "fill")
    for load in raw:
        load.stop()
    pair.expect_refusal("may have their only copy", "verify", "--repair")
    pair.expect_refusal("another client has committed", "status")
    pair.expect_refusal("another client has written", "switch")
    export = pair.directory / "foreign.jsonl"
    repaired = pair.call("verify", "--repair", "--for-switch", "--export", str(export))["repaired"]
    saved = {json.loads(line)["key"] for line in export.read_text().splitlines()}
    expect("the repaired and the saved keys", [repaired, len(saved)], [kinds_of_keys * SPARE_KEYS] * 2)
    raw = connect_raw()
    switched_at = pair.switch()
    for load in books.load, *raw:
        load.wait_for_error(READ_ONLY)
        load.stop()
    act(pair, tikv, "count", 0)
    check_raw()

    books.follow(switched_at)
    for load in books.load, *connect_raw():
        load.stop()
    books.audit(auditor)
    auditor.stop()
    pair.note(f"the total held in all {len(auditor.entries())} audits of Basalt")
    pair.verify()
    books.check(tikv, basalt)
    pair.stop()
    check_raw()


def bank(layout: Layout, options: Namespace) -> None:
    with paired(replace(layout, nodes=1, pds=1), options, has_tikv=True) as pair:
        _there_and_back(pair)


def api_v2(layout: Layout, options: Namespace) -> None:
    """The bank and raw keys with TTLs, in a keyspace."""
    with paired(replace(layout, nodes=1, pds=1), options, has_tikv=True, api="V2") as pair:
        _there_and_back(pair)


def _kill_and_restart_node(pair: Pair, tikv: Cluster, books: Bank) -> None:
    books.load.advance(200)
    tikv.nodes[0].kill()
    tikv.restart(tikv.nodes[0])
    pair.note("killed and restarted the TiKV node")
    books.load.advance(200)
    pair.verify()


def tikv_lost(layout: Layout, options: Namespace) -> None:
    """The TiKV cluster dies under load, and Basalt is promoted."""
    with paired(replace(layout, nodes=1, pds=1), options, has_tikv=True) as pair:
        books = Bank(pair)
        pair.start()
        _kill_and_restart_node(pair, pair.primary, books)
        pair.check_alive()
        pair.primary.stop(is_graceful=False)
        books.load.kill()
        frontier = pair.call("promote")["frontier"]
        pair.swap()
        pair.note(f"the promotion has lost {books.follow_promotion(frontier)} transfers after its frontier")
        books.load.stop()
        books.check(pair.primary)


def basalt_lost(layout: Layout, options: Namespace) -> None:
    """An empty TiKV gets a first copy, and is promoted. Basalt and the mirror die under load."""
    with paired(replace(layout, nodes=1, pds=1), options, has_tikv=True) as pair:
        pair.swap()
        books = Bank(pair)
        pair.start()
        _kill_and_restart_node(pair, pair.standby, books)
        pair.check_alive()
        pair.runner.kill()
        pair.primary.stop(is_graceful=False)
        books.load.kill()
        frontier = pair.call("promote")["frontier"]
        pair.swap()
        pair.note(f"the promotion has lost {books.follow_promotion(frontier)} transfers after its frontier")
        books.load.stop()
        books.check(pair.primary)


def raw_v1(layout: Layout, options: Namespace) -> None:
    """`mirror copy` of raw keys with TTLs, from a TiKV and to another."""
    for is_from_tikv in True, False:
        with paired(replace(layout, nodes=1, pds=1), options, has_tikv=True, api="V1TTL") as pair:
            if not is_from_tikv:
                pair.swap()
            load = Load(pair, pair.primary, "raw-write")
            load.advance(500)
            load.stop()
            pair.expect_refusal("use `basalt mirror copy`", "start")
            pair.note(f"copied {'from' if is_from_tikv else 'to'} TiKV: {pair.call('copy')}")
            act(pair, pair.standby, "raw-check", load.journal)
