"""Runs br and Basalt's commands."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from harness.cluster import Cluster, http, tidb_program
from harness.process import Failure, Process

from .site import Site

SECONDS = 600
# Without this, the AWS SDK may ask the instance metadata service. BR_LOG_TO_TERM sends br's log to its output.
ENVIRONMENT = {"AWS_EC2_METADATA_DISABLED": "true", "BR_LOG_TO_TERM": "1"}


def program(site: Site, name: str, words: list[object]) -> Process:
    return Process(site.unique(name.replace(" ", "-")), site.directory, words, ENVIRONMENT | site.environment)


def br(site: Site, cluster: Cluster, command: str, url: str, *flags: object) -> Process:
    words = [tidb_program("br"), *command.split(), "--pd", cluster.pd_addresses, "--storage", url, *flags]
    return program(site, f"br {command}", words)


def basalt(site: Site, command: str, *flags: object) -> Process:
    return program(site, f"basalt {command}", [site.layout.basalt, *command.split(), *flags])


@contextmanager
def started(tool: Process) -> Iterator[Process]:
    """Kills the tool if it outlasts the block."""
    tool.start()
    try:
        yield tool
    finally:
        tool.kill()


def expect_failure(tool: Process, pattern: str) -> None:
    """Waits for a started tool to fail, with a last message that matches `pattern`."""
    if tool.wait(SECONDS) == 0 or not re.search(pattern, "\n".join(tool.output().splitlines()[-15:])):
        raise Failure(f"{tool.name} should have failed with `{pattern}`:\n{tool.tail()}")


def _node_metrics(cluster: Cluster, name: str) -> list[float]:
    """The sum over each node's cores."""
    pages = (http(port, "/metrics").decode() for port in cluster.status_ports)
    return [sum(map(float, re.findall(rf"^{name}\S* (\S+)$", page, re.MULTILINE))) for page in pages]


def throttled_writes(cluster: Cluster) -> list[float]:
    return _node_metrics(cluster, "basalt_backup_throttled_total")


def wait_until_midway(cluster: Cluster, backup: Process, throttled_before: list[float]) -> Process:
    """Returns a node that the rate limit has delayed since `throttled_before`, and that is still writing."""
    busy: list[Process] = []

    def find_busy() -> list[Process]:
        throttled, ranges = throttled_writes(cluster), _node_metrics(cluster, "basalt_backup_running_ranges")
        nodes = zip(cluster.nodes, throttled_before, throttled, ranges, strict=True)
        busy.extend(node for node, before, now, running in nodes if now > before and running)
        return busy

    backup.wait_until("to be midway", find_busy)
    return busy[0]
