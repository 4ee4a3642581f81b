"""The clusters that tests share, and a part of their keys for each test."""

import itertools
import shutil
import subprocess
import tempfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Callable

import pytest

pytest.register_assert_rewrite("client.answers")

from client.calls import prewrite, put
from client.cluster import Client, Cluster
from client.ctl import Ctl
from client.mirrors import Mirror, two_sites
from client.process import dev, tail


@pytest.fixture(scope="session")
def folder(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Where all clusters of the session are. If a test fails their logs are kept."""
    folder = Path(tempfile.mkdtemp(prefix="basalt-python-"))
    yield folder
    if not request.session.testsfailed:
        shutil.rmtree(folder)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the ends of the newest logs to the report of a failure, which is all that CI keeps."""
    report = yield
    if report.failed:
        folders = [path for name, path in getattr(item, "funcargs", {}).items() if name in ("folder", "tmp_path")]
        logs = [log for folder in folders for name in ("log", "*.log", "*/log") for log in folder.glob(name)]
        for log in sorted(filter(Path.is_file, logs), key=lambda log: log.stat().st_mtime)[-2:]:
            report.sections.append((f"the end of {log}", tail(log, 25)))
    return report


@pytest.fixture(scope="session")
def start(folder: Path) -> Callable:
    """Starts a cluster: a context manager of a name, and of what `dev` takes."""

    @contextmanager
    def started(name: str, api_version: int = 0, **options) -> Iterator[Cluster]:
        with dev(folder / name, **options) as about:
            cluster = Cluster(about, api_version)
            try:
                yield cluster
            except Exception:
                # No log says why PD does nothing.
                with suppress(subprocess.TimeoutExpired):
                    health = Ctl(cluster.pd_address).run("health")
                    print(f"basalt ctl health of {name}:\n{health.stdout}{health.stderr}")
                raise
            finally:
                cluster.close()

    return started


@pytest.fixture(scope="session")
def cluster(start) -> Iterator[Cluster]:
    """One node of one core, API V1."""
    # The first round of GC, after about ten minutes, would refuse the small timestamps of later tests.
    with start("one", cores=1, config='basalt.gc-life-time = "0s"') as cluster:
        yield cluster


@pytest.fixture(scope="session")
def numbers() -> Iterator[int]:
    return itertools.count(1)


@pytest.fixture
def key(numbers: Iterator[int]) -> bytes:
    """A key that no other test uses; so are those that begin with it."""
    return b"%04d/" % next(numbers)


@pytest.fixture
def client(cluster: Cluster, key: bytes) -> Client:
    """Calls of the region of `key`."""
    return cluster.client(key)


@pytest.fixture
def own_region(cluster: Cluster, key: bytes) -> Client:
    """Calls of a region of which no other test has keys: all that begin with `key`."""
    regions = cluster.split(key, key, key + b"\xff")
    return cluster.client_of(regions[-2])


@pytest.fixture
def at(cluster: Cluster, client: Client, key: bytes) -> Callable[[int], int]:
    """Timestamps of the placement driver's, from 0 to 999, that no other test has: for what depends on `max_ts`."""
    # A node that begins to serve a region takes a timestamp of its own before the first async commit.
    client.ask(prewrite(cluster.timestamps(1), put(key + b"first"), use_async_commit=True))
    first = cluster.timestamps(1000)
    return lambda number: first + number


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[Mirror]:
    """Two empty clusters of API V1, and the commands from the first to the second."""
    with two_sites(tmp_path) as mirror:
        yield mirror
