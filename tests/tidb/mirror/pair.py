"""Two clusters, and the commands of `basalt mirror` on them."""

import itertools
import json
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from harness.cluster import Cluster, Layout, running
from harness.process import Failure, Process, wait_until
from workloads.checks import expect

from .clusters import KEYSPACE, STORAGE, FarCluster, TikvCluster, tls_files

COMMAND_SECONDS = 1800
CATCH_UP_SECONDS = 1800
SWITCH_ATTEMPTS = 20


def result_of(command: Process) -> Any:
    """The JSON that a command has printed among its notes."""
    for line in command.output().splitlines():
        if line.startswith("{"):
            return json.loads(line)
    raise Failure(f"{command.name} printed no result:\n{command.tail()}")


class Pair(ExitStack):
    """The logs of the commands and the clients are in the directory of the near cluster, the first `primary`."""

    def __init__(self, near: Cluster, far: FarCluster, keyspace: str) -> None:
        super().__init__()
        self.primary, self.standby = near, far
        self.directory, self.keyspace = near.directory, keyspace
        self.has_tikv = isinstance(near, TikvCluster)
        self._numbers = itertools.count(1)
        self._started = time.monotonic()
        self.runner = self.command("run")
        self.loads: list[Process] = []
        """The clients that must keep running."""

    def note(self, text: str) -> None:
        print(f"{time.monotonic() - self._started:6.0f} s  {text}")

    def process(self, name: str, command: list[object]) -> Process:
        """A process with a log of its own, which ends with the pair at the latest."""
        process = Process(f"{next(self._numbers):03}-{name}", self.directory, command)
        self.callback(process.kill)
        return process

    def command(self, verb: str, *flags: str) -> Process:
        command = [self.primary.layout.basalt, "mirror", verb, "--json", *flags]
        for side, cluster in ("from", self.primary), ("to", self.standby):
            files = zip(("cacert", "cert", "key"), tls_files(cluster), strict=False)
            command += [f"--{side}={cluster.pd_addresses}", *(f"--{side}-{flag}={path}" for flag, path in files)]
        return self.process(verb, command)

    def call(self, verb: str, *flags: str) -> Any:
        command = self.command(verb, *flags)
        command.run(COMMAND_SECONDS)
        return result_of(command)

    def expect_refusal(self, reason: str, verb: str, *flags: str) -> Process:
        command = self.command(verb, *flags)
        command.start()
        if command.wait(COMMAND_SECONDS) != 1 or reason not in command.output():
            raise Failure(f"{command.name} should have failed with {reason!r}:\n{command.tail()}")
        return command

    def check_alive(self) -> None:
        for process in [self.runner, *self.loads]:
            process.check_alive()
        for cluster in self.primary, self.standby:
            for server in cluster.pds + cluster.nodes:
                server.check_alive()

    def start(self) -> None:
        self.call("start")
        self.runner.start()
        self.catch_up()
        self.note("the standby has its copy")

    def catch_up(self) -> None:
        """Waits until the standby has the commits up to now. All clusters use this machine's clock."""
        now_ms = time.time() * 1000

        def has_caught_up() -> bool:
            self.check_alive()
            status = self.call("status")
            return status["state"] == "mirroring" and status["frontier"] >> 18 > now_ms

        wait_until("the standby to catch up", has_caught_up, CATCH_UP_SECONDS)

    def verify(self, *flags: str) -> Any:
        """Runs a comparison that must end without differences."""
        self.catch_up()
        result = self.call("verify", *flags)
        if not result["keys"]:
            raise Failure(f"verify has compared no keys: {result}")
        self.note(f"{' '.join(['verify', *flags])}: {result['keys']} keys, {result['repaired']} repaired")
        return result

    def verify_for_switch(self) -> int:
        """Returns the number of repaired keys."""
        return int(self.verify("--repair", "--for-switch")["repaired"])

    def differing_keys(self) -> int:
        """Runs a comparison that must find differences."""
        self.catch_up()
        return int(result_of(self.expect_refusal("keys differ on the standby", "verify"))["differing"])

    def switch(self, *flags: str, attempts: int = 1) -> int:
        """Returns the timestamp of the switch. Only a test with faults needs several attempts."""
        for attempt in range(1, attempts + 1):
            command = self.command("switch", *flags)
            command.start()
            code = command.wait(COMMAND_SECONDS)
            if code == 0:
                break
            if code != 1 or attempt == attempts:
                raise Failure(f"{command.name} exited with {code}:\n{command.tail()}")
            self.note(f"the switch is repeated after: {command.output().splitlines()[-1]}")
            self.check_alive()
            time.sleep(2)
        result = result_of(command)
        self.swap()
        pause = result["pause_seconds"]
        self.note("the switch had finished" if pause is None else f"switched, with a pause of {pause:.2f} s")
        return int(result["frontier"])

    def swap(self) -> None:
        self.primary, self.standby = self.standby, self.primary

    def stop(self) -> None:
        self.call("stop")
        self.runner.finish(COMMAND_SECONDS)
        expect("the state after a stop", self.call("status")["state"], "absent")


@contextmanager
def paired(layout: Layout, options: Namespace, has_tikv: bool = False, api: str = "V1") -> Iterator[Pair]:
    """Two started clusters without TiDB and without a mirror. No server may end by itself."""
    settings = {f"BASALT_STORAGE__{key.upper().replace('-', '_')}": value for key, value in STORAGE[api].items()}
    layout = replace(layout, starts_tidb=False, node_environment=settings)
    near_kind = partial(TikvCluster, server=options.tikv_server, api=api) if has_tikv else Cluster
    far_kind = partial(FarCluster, round_trip_ms=options.round_trip_ms)
    with ExitStack() as stack:
        near = stack.enter_context(running(layout, kind=near_kind))
        far = stack.enter_context(running(replace(layout, nodes=1) if has_tikv else layout, kind=far_kind))
        yield stack.enter_context(Pair(near, far, KEYSPACE if api == "V2" else ""))
        far.check_link()
