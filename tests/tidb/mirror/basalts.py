"""client-go's bank through five switches between two Basalt clusters, each with other processes killed."""

import random
import time
from argparse import Namespace

from harness.cluster import Cluster, Layout
from harness.process import Process, wait_until

from .clients import READ_ONLY, Bank, Load
from .pair import COMMAND_SECONDS, SWITCH_ATTEMPTS, Pair, paired

DOWN_SECONDS = 2
# The roles of the primary before and after the commit point of a switch.
FENCED, DEMOTED = "fenced", "rewinding"
# For each switch: the victims before it, the role at which more die, and those victims.
# Only a switch to the far cluster, which is an odd one, lasts for long after its commit point.
ROUNDS = (
    (["run", "standby node"], DEMOTED, ["switch", "run"]),
    (["primary node", "standby PD"], FENCED, ["switch"]),
    (["primary PD"], DEMOTED, ["standby PD", "primary node"]),
    (["standby node", "primary node", "run"], FENCED, ["run", "primary PD"]),
    (["standby PD", "primary PD"], FENCED, ["primary node", "standby node"]),
)


def _server(cluster: Cluster, kind: str, choices: random.Random) -> Process:
    if kind == "node":
        return choices.choice(cluster.nodes)
    leader = cluster.pd("leader")["name"]
    return next(member for member in cluster.pds if member.name == leader)


class Victims:
    """Processes that are chosen now, so that they can be killed without delay."""

    def __init__(self, pair: Pair, names: list[str], choices: random.Random) -> None:
        self._pair, self._names = pair, names
        self._servers = []
        for name in (name for name in names if " " in name):
            side, kind = name.split()
            cluster = getattr(pair, side)
            self._servers.append((cluster, _server(cluster, kind, choices)))

    def kill_and_restart(self) -> None:
        runners = [self._pair.runner] if "run" in self._names else []
        for process in runners + [server for _, server in self._servers]:
            process.kill()
        time.sleep(DOWN_SECONDS)
        # A node is not ready without its PD, and `run` ends if it cannot reach both clusters at first.
        for cluster, server in sorted(self._servers, key=lambda victim: victim[1] in victim[0].nodes):
            cluster.restart(server)
        for runner in runners:
            runner.start()


def _disturb_switch(pair: Pair, role: str, names: list[str], choices: random.Random) -> None:
    """Kills processes as soon as a node of the primary logs `role`. The switch may or may not finish."""
    victims = Victims(pair, names, choices)

    def mentions() -> int:
        return sum(node.output().count(f"in its mirror role={role} ") for node in pair.primary.nodes)

    for _ in range(SWITCH_ATTEMPTS):
        switch, seen = pair.command("switch"), mentions()
        switch.start()
        # The switch's own time limits end this loop.
        while switch.is_running() and mentions() == seen:
            time.sleep(0.005)
        was_running = switch.is_running()
        if was_running or switch.wait(COMMAND_SECONDS) == 0:
            break
        pair.note(f"the switch is repeated after: {switch.output().splitlines()[-1]}")
        pair.catch_up()
    if "switch" in names:
        switch.kill()
    victims.kill_and_restart()
    pair.note(f"killed {', '.join(names)} {f'while the primary was {role}' if was_running else 'after the switch'}")
    wait_until("the disturbed switch to end", lambda: not switch.is_running(), COMMAND_SECONDS)


def bank(layout: Layout, options: Namespace) -> None:
    choices = random.Random(options.seed)
    with paired(layout, options) as pair:
        books = Bank(pair)
        pair.start()
        # These clients stay connected while their clusters change roles.
        auditors = {cluster: Load(pair, cluster, "audit") for cluster in (pair.primary, pair.standby)}
        for before, role, during in ROUNDS:
            books.audit(auditors[pair.standby])
            Victims(pair, before, choices).kill_and_restart()
            pair.note(f"killed {', '.join(before)}")
            books.load.advance()
            books.audit(auditors[pair.standby])
            _disturb_switch(pair, role, during, choices)
            switched_at = pair.switch(attempts=SWITCH_ATTEMPTS)
            books.load.wait_for_error(READ_ONLY)
            books.load.stop()
            books.follow(switched_at)
        pair.verify()
        books.load.stop()
        for auditor in auditors.values():
            books.audit(auditor)
            auditor.stop()
        pair.note(f"the total held in all {sum(len(auditor.entries()) for auditor in auditors.values())} audits")
        pair.verify()
        books.check(pair.primary, pair.standby)
        pair.stop()
