"""TiDB's tables of CPU profiles, each of which samples for 30 s."""

from argparse import Namespace

from harness.cluster import Cluster
from harness.sql import Session

from .checks import execute_cleanly, expect


def profiles(cluster: Cluster, session: Session, _: Namespace) -> None:
    for kind, servers in (("tikv", cluster.nodes), ("pd", cluster.pds)):
        table = f"performance_schema.{kind}_profile_cpu"
        query = f"select distinct address from {table} where `function` like '%executor::%'"
        expect(f"the servers with Basalt's functions in {table}", len(execute_cleanly(session, query)), len(servers))
