"""A standby has the keyspace of each of its keys, and no other keyspace with that id."""

import json
import urllib.error
import urllib.request

import pytest
from client.backups import read, write
from client.mirrors import two_sites
from client.protos import kv

FIRST, SECOND = b"x\0\0\1", b"x\0\0\2"


@pytest.fixture
def v2(tmp_path):
    with two_sites(tmp_path, kv.V2) as mirror:
        yield mirror


def call(site, method, path, body=None):
    request = urllib.request.Request(f"http://{site.pd_address}/pd/api/v2/keyspaces{path}", body, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def keyspaces(site):
    return [(one["id"], one["name"], one["state"]) for one in call(site, "GET", "")["keyspaces"][1:]]


def test_a_promoted_standby_knows_the_keyspace_of_its_latest_commit(v2):
    with v2.following():
        v2.source.ctl("keyspace", "create", "shop")
        write(v2.source, {FIRST + b"k": b"secret"})
        v2.catch_up()
    v2.source.kill()
    v2.only(v2.target)("promote")
    v2.target.ctl("keyspace", "create", "other")
    assert keyspaces(v2.target) == [(1, "shop", "ENABLED"), (2, "other", "ENABLED")]


def test_the_keyspaces_of_a_trial_give_way_to_those_of_the_primary(v2):
    source, target = v2.source, v2.target
    source.ctl("keyspace", "create", "old")
    with v2.following():
        v2("promote", "--trial")
        for state in b"disabled", b"archived":
            call(target, "PUT", "/old/state", b'{"state": "%s"}' % state)
        for site, names in (target, ["test", "shop"]), (source, ["shop"]):
            for name in names:
                site.ctl("keyspace", "create", name)
            write(site, {SECOND + names[0].encode(): b"v"})
        v2("rewind")
        v2.catch_up()
        assert keyspaces(target) == keyspaces(source) == [(1, "old", "ENABLED"), (2, "shop", "ENABLED")]
        assert read(target, SECOND) == {SECOND + b"shop": b"v"}

        with pytest.raises(urllib.error.HTTPError) as refusal:
            call(source, "DELETE", "/shop?id=2")
        assert b"only the standby" in refusal.value.read()
