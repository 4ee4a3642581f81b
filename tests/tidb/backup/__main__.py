"""Backs clusters up and restores them into others, with br and with Basalt's commands, in directories and buckets."""

import argparse
import time
from dataclasses import replace
from functools import partial

from harness import cli
from harness.process import Failure

from . import changes, failures, scenarios
from .methods import Br, Commands
from .site import Site, Skipped

SCENARIOS = {
    "quick": scenarios.quick,
    "br_incremental": scenarios.br_incremental,
    "br_txn": scenarios.br_txn,
    "raw": scenarios.raw,
    **{
        f"{method.name}_{scenario.__name__}": partial(scenario, method)
        for scenario in (scenarios.directory, scenarios.s3, failures.full_disk, failures.s3_outage, failures.kill)
        for method in (Br(), Commands())
    },
    # Last, because its data would slow the backups of all keys down.
    "br_tpcc": scenarios.br_tpcc,
}
SNAPSHOTS = [name for name in SCENARIOS if name != "quick"]
CHANGES = (changes.br_log, changes.br_log_tpcc, changes.commands_log_tpcc, changes.ticdc_tpcc)
SCENARIOS.update({scenario.__name__: scenario for scenario in CHANGES})
for storage in "azure", "gcs":
    for scenario in changes.br_log_tpcc, changes.commands_log_tpcc:
        SCENARIOS[f"{scenario.__name__}_{storage}"] = partial(scenario, storage=storage)


def parse_options() -> argparse.Namespace:
    parser = cli.parser("backup", __doc__)
    add = parser.add_argument
    add("scenarios", nargs="*", help=f"any of {', '.join(SCENARIOS)}; by default, those of snapshots")
    add("--accounts", type=int, default=4000, help="accounts of the bank, of 1 KiB each")
    add("--warehouses", type=int, default=1, help="size of TPC-C")
    add("--fault-seconds", type=int, default=45, help="length of each of the two rounds of faults under TPC-C, or 0")
    add("--seed", type=int, default=1, help="seed of the transfers")
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    return options


def main() -> None:
    options = parse_options()
    if options.unistore:
        print("backup: SKIPPED: unistore has no backup service")
        return
    names, layout = options.scenarios or SNAPSHOTS, cli.layout(options)
    # A scenario that fails may leave servers down, so it ends the run.
    with Site(replace(layout, nodes=1, pds=1) if names[0] == "quick" else layout, options) as site:
        for name in names:
            started, outcome = time.monotonic(), "ok"
            try:
                SCENARIOS[name](site)
            except Skipped as reason:
                outcome = f"SKIPPED: {reason}"
            except Failure as failure:
                raise Failure(f"{name}: {failure}") from None
            print(f"backup {name}: {outcome} ({time.monotonic() - started:.0f} s)")


cli.run(main)
