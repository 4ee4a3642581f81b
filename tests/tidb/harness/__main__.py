"""Starts a cluster with TiDB on loopback, prints how to connect, and stops it on Ctrl-C."""

import time
from contextlib import suppress
from dataclasses import replace

from . import cli
from .cluster import running
from .process import HOST


def main() -> None:
    parser = cli.parser("start", __doc__)
    parser.add_argument("--port", type=int, default=0, help="TiDB's port; 0 picks a free one")
    parser.add_argument("--data-dir", type=cli.absolute, help="keep the data here, and not in a temporary directory")
    options = parser.parse_args()

    print("starting the cluster and TiDB")
    with running(replace(cli.layout(options), tidb_port=options.port), options.data_dir) as cluster:
        print(f"data and logs     {cluster.directory}")
        if cluster.pds:
            print(f"placement driver  {cluster.pd_addresses}")
        for node, port in zip(cluster.nodes, cluster.status_ports, strict=True):
            print(f"{node.name:<18}status page http://{HOST}:{port}")
        print(f"connect with      mysql --host {HOST} --port {cluster.port} --user root test")
        with suppress(KeyboardInterrupt):
            while True:
                cluster.tidb.check_alive()
                time.sleep(1)
        print("stopping")


cli.run(main)
