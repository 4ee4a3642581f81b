"""Backups and restores that fail midway. Each gives a clear error, and completes when it runs again."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.cluster import Cluster
from harness.process import Failure, Process

from .methods import Backup, Br, Method, verify
from .scenarios import check_no_secrets
from .site import Site, Skipped
from .tools import SECONDS, expect_failure, started, throttled_writes, wait_until_midway


@contextmanager
def _small_disk(path: Path) -> Iterator[None]:
    """Mounts a filesystem that holds a third of the default bank."""
    path.mkdir()
    mount = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1500k", "tmpfs", path], capture_output=True, text=True)
    if mount.returncode:
        raise Skipped(f"mounting a small filesystem needs root: {mount.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def _complete(method: Method, site: Site, backup: Backup) -> None:
    """Checks that the unfinished backup is refused. Then finishes it, and checks it."""
    with started(verify(site, backup)) as check:
        expect_failure(check, "has no backupmeta")
    with method.target(site, backup) as cluster:
        with started(method.restore(site, cluster, backup)) as restore:
            expect_failure(restore, "backupmeta")
        # A br that has failed leaves its lock for five minutes, and advises to remove it.
        site.remove(backup.url, "checkpoints/backup/checkpoint.lock")
        method.back_up(site, backup).run(SECONDS)
        verify(site, backup).run(SECONDS)
        method.restore(site, cluster, backup).run(SECONDS)


def _log_lengths(cluster: Cluster) -> list[int]:
    return [len(node.output()) for node in cluster.nodes]


def _expect_logged(cluster: Cluster, since: list[int], tool: Process, text: str) -> None:
    """The cause is in the output of the tool, or in the log of a node."""
    logs = [tool.output(), *(node.output()[length:] for node, length in zip(cluster.nodes, since, strict=True))]
    if not any(text in log.lower() for log in logs):
        raise Failure(f"neither {tool.name} nor a node has reported `{text}`")


def full_disk(method: Method, site: Site) -> None:
    disk = site.directory / site.unique("disk")
    with _small_disk(disk):
        backup, logs = Backup(f"local://{disk}/backup", site.bank.snapshot()), _log_lengths(site.source)
        with started(method.back_up(site, backup)) as tool:
            expect_failure(tool, method.full_disk_error)
        _expect_logged(site.source, logs, tool, "no space left")
        subprocess.run(["mount", "-o", "remount,size=1g", disk], check=True)
        _complete(method, site, backup)


def s3_outage(method: Method, site: Site) -> None:
    backup = Backup(site.new_prefix(), site.bank.snapshot())
    throttled, logs = throttled_writes(site.source), _log_lengths(site.source)
    with started(method.back_up(site, backup, is_slow=True)) as tool:
        wait_until_midway(site.source, tool, throttled)
        with site.s3.outage():
            expect_failure(tool, method.outage_error)
    _expect_logged(site.source, logs, tool, "connection refused")
    _complete(method, site, backup)
    check_no_secrets(site.source, site.s3)


def _wait_for_download(cluster: Cluster, restore: Process, before: set[Path]) -> Process:
    """Returns a node that has a new file."""
    new: set[Path] = set()
    restore.wait_until("to download a file", lambda: new.update(_staged_files(cluster) - before) or new)
    return next(node for node in cluster.nodes if node.name == min(new).parent.parent.name)


def _staged_files(cluster: Cluster) -> set[Path]:
    return set(cluster.directory.glob("node-*/import/*"))


def kill(method: Method, site: Site) -> None:
    """Kills a node during one restore, and the tool during the next."""
    backup = Backup(site.new_directory(), site.bank.snapshot())
    method.back_up(site, backup).run(SECONDS)
    with method.target(site, backup) as cluster:
        files = _staged_files(cluster)
        with started(method.restore(site, cluster, backup, is_slow=True)) as restore:
            node = _wait_for_download(cluster, restore, files)
            node.kill()
            if isinstance(method, Br):
                method.expect_node_down(restore)
            else:
                _wait_for_download(cluster, restore, _staged_files(cluster))
        cluster.restart(node)
        files = _staged_files(cluster)
        with started(method.restore(site, cluster, backup, is_slow=True)) as restore:
            _wait_for_download(cluster, restore, files)
        method.restore(site, cluster, backup).run(SECONDS)
