"""The options and the exit behaviour that all runners share."""

import argparse
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from .cluster import Layout
from .process import Failure


def absolute(path: str) -> Path:
    return Path(path).resolve()


def parser(command: str, description: str | None) -> argparse.ArgumentParser:
    options = argparse.ArgumentParser(
        f"scripts/tidb.sh {command}", description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = options.add_argument_group("cluster").add_argument
    add("--basalt", type=absolute, default=os.environ.get("BASALT_BIN"), help="the server binary")
    add("--nodes", type=int, default=Layout.nodes, help="number of nodes")
    add("--pds", type=int, default=Layout.pds, choices=(1, 3, 5), help="number of PD members")
    add("--cores", type=int, default=Layout.cores, help="cores per node; 0 uses every CPU")
    add("--node-memory", default=Layout.node_memory, help="memory budget per node")
    add("--node-config", type=absolute, help="configuration file of the nodes")
    add("--unistore", action="store_true", help="run TiDB on its built-in store instead of Basalt")
    return options


def layout(options: argparse.Namespace) -> Layout:
    if not options.unistore and not options.basalt.is_file():
        raise Failure(f"{options.basalt} is missing: run `make build` first")
    return Layout(
        basalt=options.basalt,
        nodes=options.nodes,
        pds=options.pds,
        cores=options.cores,
        node_memory=options.node_memory,
        node_config=options.node_config,
        unistore=options.unistore,
    )


def run(main: Callable[[], None]) -> None:
    """Exits with 1 after a `Failure`. SIGTERM acts like Ctrl-C, so that both stop the servers."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
