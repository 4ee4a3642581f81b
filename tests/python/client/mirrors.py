"""The commands of `basalt mirror` as a user runs them, and clusters that a test can kill and restart."""

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc

from .backups import COMMAND_SECONDS, Word, ask, fails, succeeds
from .calls import get
from .cluster import CALL_SECONDS, Cluster
from .ctl import Ctl
from .patience import wait_for
from .process import CORES, binary
from .protos import EtcdStub, MirrorStub, basalt, cdc, etcd, kv
from .servers import Server

RECORD_KEY = b"/basalt/mirror/record"


def _reserve_address(stack: ExitStack) -> str:
    """A socket that is bound but does not listen keeps the port between two starts."""
    reservation = stack.enter_context(socket.socket())
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{reservation.getsockname()[1]}"


class Site(Cluster):
    """A PD and one node, which keep their addresses. Their data and logs are in `folder`, under `name`."""

    def __init__(self, stack: ExitStack, folder: Path, name: str, api_version: int = kv.V1, config: str = ""):
        self.stack, self.root = stack, folder / name
        self.pd_address, self.node_address, self.status_address = (_reserve_address(stack) for _ in range(3))
        self.ctl = Ctl(self.pd_address)
        self.root.mkdir()
        config += f"\nstorage.reserve-space = 0\nstorage.api-version = {2 if api_version == kv.V2 else 1}\n"
        (self.root / "node.toml").write_text(config)
        self.start_pd()
        about = {"nodes": [self.start_node().ready()], "pd": self.pd_address, "pd_pid": self.pd_server.process.pid}
        super().__init__(about, api_version)
        stack.callback(self.close)
        self.client(b"")

    def start_pd(self) -> None:
        flags = f"--addr={self.pd_address}", f"--data-dir={self.root / 'pd'}"
        self.pd_server = Server(self.stack, self.root.with_suffix(".pd.log"), "pd", *flags)
        self.pd_server.ready()

    def start_node(self) -> Server:
        """Does not wait until the node serves."""
        flags = [f"--addr={self.node_address}", f"--status-addr={self.status_address}", f"--pd={self.pd_address}"]
        flags += [f"--cores={CORES}", "--no-pin", "--idle-spin-us=0"]
        flags += [f"--data-dir={self.root / 'node'}", f"--config={self.root / 'node.toml'}"]
        self.node_server = Server(self.stack, self.root.with_suffix(".node.log"), "serve", *flags)
        return self.node_server

    def kill(self) -> None:
        self.node_server.kill()
        self.pd_server.kill()

    def restart(self) -> None:
        self.start_pd()
        self.start_node().ready()
        self.reconnect()

    def save_image(self) -> None:
        """Copies the data of the whole cluster, which restarts for that."""
        self.kill()
        subprocess.run(["cp", "-a", "--sparse=always", self.root, self.root.with_suffix(".image")], check=True)
        self.restart()

    def restore_image(self) -> None:
        """Takes the cluster back to that copy, and leaves it stopped."""
        self.kill()
        shutil.rmtree(self.root)
        self.root.with_suffix(".image").rename(self.root)

    def reconnect(self) -> None:
        """Waits until the channels have left their backoff."""
        for channel in self.pd_channel, self.stores[0].channel:
            grpc.channel_ready_future(channel).result(CALL_SECONDS)

    def record(self) -> dict:
        """The mirror's record in PD; empty if there is none."""
        found = EtcdStub(self.pd_channel).Range(etcd.RangeRequest(key=RECORD_KEY), timeout=CALL_SECONDS).kvs
        return json.loads(found[0].value)["record"] if found else {}

    def etcd_put(self, key: bytes, value: bytes) -> None:
        EtcdStub(self.pd_channel).Put(etcd.PutRequest(key=key, value=value), timeout=CALL_SECONDS)

    def holds_gc(self) -> bool:
        """Whether the mirror has a live GC barrier here."""
        return any("basalt-mirror" in point["name"] for point in self.ctl.json("gc")["points"])

    def plant(self, changes: dict[bytes, bytes | None]) -> None:
        """Changes a standby's transactional keys at its frontier, with the call of the mirror itself."""
        for key, value in changes.items():
            record, client = self.record(), self.client(key).using(cluster_id=self.id)
            row, ts = cdc.Event.Row, record["frontier"]
            fields = {"op_type": row.DELETE} if value is None else {"op_type": row.PUT, "value": value}
            rows = [row(key=key, start_ts=ts, commit_ts=ts, type=cdc.Event.COMMITTED, **fields).SerializeToString()]
            request = basalt.MirrorRequest(context=client.context, generation=record["generation"], ts=ts, rows=rows)
            assert MirrorStub(client.store.channel).Write(request, timeout=CALL_SECONDS) == basalt.MirrorResponse()


class Commands:
    """`basalt mirror` with the flags that name its clusters. `run` appends to `log`."""

    def __init__(self, log: Path, flags: Sequence[Word]):
        self.log, self.flags = log, flags

    def __call__(self, *words: Word) -> dict:
        """The result of a command that must succeed, with its standard error as `messages`."""
        return succeeds(None, "mirror", *words, *self.flags)

    def error(self, *words: Word) -> str:
        """The message of a command that must fail, and print no result."""
        return fails(None, "mirror", *words, *self.flags)

    def failed_result(self, *words: Word) -> dict:
        """The result of a command that must print one and then fail, with its standard error as `messages`."""
        done = subprocess.run(
            self._command(words), capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
        )
        assert done.returncode == 1 and done.stdout, done
        return {**json.loads(done.stdout), "messages": done.stderr}

    @contextmanager
    def running(self, *words: Word) -> Iterator[subprocess.Popen[bytes]]:
        """`basalt mirror run`, which is killed at the end of the block."""
        with (
            self.log.open("ab") as log,
            subprocess.Popen(self._command(["run", *words]), stdout=log, stderr=log) as run,
        ):
            try:
                yield run
            finally:
                run.kill()

    def _command(self, words: Sequence[Word]) -> list[str]:
        return [str(word) for word in (binary(), "mirror", *words, *self.flags, "--json")]


class Mirror(Commands):
    """The commands with `--from source --to target`."""

    def __init__(self, source: Site, target: Site):
        super().__init__(source.root.with_name("mirror.log"), ["--from", source.pd_address, "--to", target.pd_address])
        self.source, self.target = source, target

    def reversed(self) -> Mirror:
        return Mirror(self.target, self.source)

    def only(self, site: Site) -> Commands:
        return Commands(self.log, ["--to", site.pd_address])

    def catch_up(self) -> None:
        """Returns when the target's clients read all that the source has committed."""
        now, key = self.source.timestamps(1), b"x\0\0\0k"
        frontier = wait_for("the standby's frontier", lambda: self._frontier_above(now))
        # The frontier may have jumped over `now`, and a read there gets older data.
        wait_for("the standby's timestamps", lambda: self.target.timestamps(1) > frontier)
        wait_for("the node's frontier", lambda: not ask(self.target, key, get(key, frontier)).HasField("error"))

    def _frontier_above(self, ts: int) -> int:
        record = self.target.record()
        # A restarted PD is ahead of the clock, so the moment of a rewind may be ahead of the primary.
        least = max(ts + 1, record["readable_from"])
        return record["frontier"] if record["role"] == "standby" and record["frontier"] >= least else 0

    @contextmanager
    def following(self, *start_flags: Word) -> Iterator[subprocess.Popen[bytes]]:
        """Starts the mirror, and runs it within the block. The target has caught up when the block begins."""
        self("start", *start_flags)
        with self.running() as run:
            self.catch_up()
            yield run


@contextmanager
def two_sites(folder: Path, api_version: int = kv.V1, config: str = "") -> Iterator[Mirror]:
    """Two empty clusters, whose mirror is not started."""
    with ExitStack() as stack:
        yield Mirror(*(Site(stack, folder, name, api_version, config) for name in ("a", "b")))
