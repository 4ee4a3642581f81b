"""The two ways to copy the bank: br copies its database, and Basalt's commands copy all transactional keys."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from harness.cluster import Cluster
from harness.process import Process

from .bank import DATABASE, Snapshot
from .site import Site
from .tools import SECONDS, basalt, br

KEY = "00112233445566778899aabbccddeeff" * 2
# Per node. At this rate, a copy of the bank takes several seconds.
SLOW_KIB_PER_SECOND = 256


@dataclass(frozen=True)
class Backup:
    url: str
    snapshot: Snapshot
    is_encrypted: bool = False
    is_full: bool = False
    """Whether br copies all databases."""


class Br:
    name = "br"
    # br does not print the errors of nodes. It may also meet the fault itself, when it writes its checkpoint.
    full_disk_error = "error happen in store|no space left"
    outage_error = "error happen in store|connection refused"

    @staticmethod
    def expect_node_down(restore: Process) -> None:
        """br retries for minutes before it fails, and logs each failure."""
        restore.wait_until("to report the node", lambda: "connection refused" in restore.output())

    @staticmethod
    def _run(site: Site, cluster: Cluster, verb: str, backup: Backup, is_slow: bool, *more: object) -> Process:
        flags = ["--checksum=true", *more] + ([] if backup.is_full else ["--db", DATABASE])
        flags += ["--crypter.method", "aes256-ctr", "--crypter.key", KEY] if backup.is_encrypted else []
        flags += ["--ratelimit", SLOW_KIB_PER_SECOND, "--ratelimit-unit", 1024] if is_slow else []
        return br(site, cluster, f"{verb} {'full' if backup.is_full else 'db'}", backup.url, *flags)

    def back_up(self, site: Site, backup: Backup, is_slow: bool = False) -> Process:
        return self._run(site, site.source, "backup", backup, is_slow, "--backupts", backup.snapshot.ts)

    def restore(self, site: Site, cluster: Cluster, backup: Backup, is_slow: bool = False) -> Process:
        return self._run(site, cluster, "restore", backup, is_slow)

    @contextmanager
    def target(self, site: Site, backup: Backup) -> Iterator[Cluster]:
        """A cluster to restore into during the block. Afterwards it must hold the bank."""
        yield site.target
        site.bank.check_copy(site.target, backup.snapshot)
        with site.target.session() as session:
            session.execute(f"drop database {DATABASE}")


class Commands:
    name = "commands"
    full_disk_error = "No space left"
    outage_error = "(?i)connection refused"

    @staticmethod
    def _run(site: Site, cluster: Cluster, verb: str, backup: Backup, is_slow: bool, *more: object) -> Process:
        flags = ["--pd", cluster.pd_addresses, "--storage", backup.url, *_key_flags(backup), *more]
        flags += ["--rate-limit", f"{SLOW_KIB_PER_SECOND}KiB", "--retry-timeout", "20s"] if is_slow else []
        return basalt(site, verb, *flags)

    def back_up(self, site: Site, backup: Backup, is_slow: bool = False) -> Process:
        return self._run(site, site.source, "backup", backup, is_slow, "--backup-ts", backup.snapshot.ts)

    def restore(self, site: Site, cluster: Cluster, backup: Backup, is_slow: bool = False) -> Process:
        return self._run(site, cluster, "restore", backup, is_slow)

    @contextmanager
    def target(self, site: Site, backup: Backup) -> Iterator[Cluster]:
        """Like `Br.target`. The keys include TiDB's catalog, so TiDB starts after the restore."""
        with site.empty_cluster() as cluster:
            yield cluster
            cluster.start_tidb()
            site.bank.check_copy(cluster, backup.snapshot)


type Method = Br | Commands


def _key_flags(backup: Backup) -> list[str]:
    return ["--encryption-key", KEY] if backup.is_encrypted else []


def verify(site: Site, backup: Backup) -> Process:
    return basalt(site, "backup verify", "--storage", backup.url, *_key_flags(backup))


def check_backup(method: Method, site: Site, backup: Backup) -> None:
    """Verifies the files, restores them, and checks the copy."""
    verify(site, backup).run(SECONDS)
    with method.target(site, backup) as cluster:
        method.restore(site, cluster, backup).run(SECONDS)
