"""A PD with one measured node, and the counters of their processes."""

import os
import re
import time
from contextlib import contextmanager
from pathlib import Path

from client.cluster import Cluster
from client.servers import start_node, start_pd


def proc_value(pid, file, name):
    return int(re.search(rf"^{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[1])


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextmanager
def on_cpus(cpus):
    """Confines this thread and the processes that it starts, as if they had machines of their own."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


class Testbed:
    def __init__(self, stack, root, data, config="", cores=1, other_data=()):
        self.stack, self.data = stack, data
        self.pd = start_pd(stack, root).ready()
        self.launch = lambda: start_node(stack, root, data, self.pd["address"], config, cores)
        self.others = [start_node(stack, root, path, self.pd["address"], config, cores).ready() for path in other_data]
        self.start()

    def start(self):
        self.server = self.launch()
        nodes = [self.server.ready(), *self.others]
        self.cluster = Cluster({"pd": self.pd["address"], "pd_pid": self.pd["pid"], "nodes": nodes})
        self.stack.callback(self.cluster.close)
        self.store = self.cluster.stores[0]

    def stop(self):
        self.server.process.terminate()
        assert self.server.process.wait(120) == 0

    def metric(self, name):
        return self.store.metric("basalt_" + name)

    def ask(self, key, request):
        """Sends a request to the region of `key`, and repeats it after region errors."""
        for _ in range(1200):
            response = self.cluster.client(key).ask(request)
            if not response.HasField("region_error"):
                return response
            time.sleep(0.1)
        raise RuntimeError(response)
