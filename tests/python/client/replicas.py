"""Clusters of three nodes whose replicas stay where they are."""

import time
from collections.abc import Callable

import grpc

from .cluster import Client, Cluster, Store
from .patience import wait_for
from .process import CORES, stopped
from .protos import kv

CONFIG = """
basalt.election-delay = "5s"
basalt.log-stall = "5s"
raftstore.pd-heartbeat-tick-interval = "200ms"
raftstore.pd-store-heartbeat-tick-interval = "1s"
storage.reserve-space = "0MiB"
"""
"""Leaders keep their role while processes or disks pause briefly."""


def settle(cluster: Cluster) -> None:
    """Waits until each region has three voters and no operator runs."""

    def is_replicated() -> bool:
        regions = cluster.http("regions")["regions"]
        return bool(regions) and all(
            [peer["role_name"] for peer in region["peers"]] == ["Voter"] * 3 and not region.get("pending_peers")
            for region in regions
        )

    limits = {f"{kind}-schedule-limit": 0 for kind in ("leader", "region", "merge", "hot-region")}
    cluster.http("config", {"low-space-ratio": 0.999, **limits})
    wait_for("three replicas", lambda: is_replicated() and not cluster.http("operators"))


def wait_for_migrations(cluster: Cluster) -> None:
    """With several cores, the parts of a split migrate, which moves their leaders."""

    def state() -> list[object]:
        moves = [store.metric("basalt_shard_moves_in_total") for store in cluster.stores]
        return [moves, [region["leader"] for region in cluster.http("regions")["regions"]]]

    def is_steady() -> bool:
        before = state()
        time.sleep(5)  # More than two rounds of a node's balancer.
        return state() == before

    if CORES > 1:
        wait_for("the migrations to end", is_steady)


def followers(cluster: Cluster, leader: Client) -> list[Store]:
    """Returns the stores other than the leader's."""
    return [store for store in cluster.stores if store is not leader.store]


def abandon(cluster: Cluster, leader: Client, begin: Callable[[], grpc.Future]) -> None:
    """Starts a call, and cancels it while it waits for the followers."""
    with stopped(*(store.pid for store in followers(cluster, leader))):
        call = begin()
        try:
            call.result(timeout=0.5)
        except grpc.FutureTimeoutError:
            call.cancel()
        # A later call on the same connection shows that the cancellation has arrived.
        leader.store.ask(kv.StoreSafeTSRequest())
