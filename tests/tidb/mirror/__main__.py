"""Mirrors one cluster to another over a long link, and switches client-go and TiDB between them."""

import argparse
import time

from harness import cli
from harness.process import Failure

from . import basalts, sql, with_tikv

BETWEEN_BASALTS = {"bank": basalts.bank, "sql": sql.between_basalts}
WITH_TIKV = {
    "tikv_bank": with_tikv.bank,
    "tikv_api_v2": with_tikv.api_v2,
    "tikv_lost": with_tikv.tikv_lost,
    "tikv_promoted": with_tikv.basalt_lost,
    "tikv_raw_v1": with_tikv.raw_v1,
    "tikv_sql": sql.with_tikv,
}
SCENARIOS = BETWEEN_BASALTS | WITH_TIKV


def parse_options() -> argparse.Namespace:
    parser = cli.parser("mirror", __doc__ + " Only `bank`, and the TiKV of `tikv_sql`, have several nodes.")
    parser.prog = "scripts/mirror.sh"
    add = parser.add_argument
    add("scenarios", nargs="*", help=f"any of {', '.join(SCENARIOS)}; by default, those with TiKV or those without")
    add("--tikv-server", type=cli.absolute, help="a TiKV binary, which runs the near cluster")
    add("--round-trip-ms", type=int, default=60, help="of the link between the mirror and the second cluster")
    add("--warehouses", type=int, default=1, help="size of TPC-C; 0 runs a small bank in SQL instead")
    add("--seed", type=int, default=1, help="seed of the choice of nodes to kill")
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    if options.unistore:
        parser.error("unistore cannot be mirrored")
    options.scenarios = options.scenarios or list(WITH_TIKV if options.tikv_server else BETWEEN_BASALTS)
    if set(options.scenarios) & set(WITH_TIKV) and not (options.tikv_server and options.tikv_server.is_file()):
        parser.error("--tikv-server must name the file of a TiKV binary")
    return options


def main() -> None:
    options = parse_options()
    for name in options.scenarios:
        started = time.monotonic()
        try:
            SCENARIOS[name](cli.layout(options), options)
        except Failure as failure:
            raise Failure(f"{name}: {failure}") from None
        print(f"mirror {name}: ok ({time.monotonic() - started:.0f} s)")


cli.run(main)
