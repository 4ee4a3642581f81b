"""The SQL workloads. Each is loaded once, and then runs on whichever cluster has a TiDB."""

from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager

from backup.bank import DATABASE, Bank
from harness.cluster import Cluster
from workloads.oltp import LOAD_SECONDS, check_tpcc, go_tpc

NEW_ORDERS = 20
SMALL_ACCOUNTS = 200


class Tpcc:
    name, table = "tpcc", "orders"
    columns = {"trial": "o_ol_cnt", "first": "o_entry_d", "second": "o_carrier_id"}
    """The indexes that the scenario adds to `table`."""

    def __init__(self, cluster: Cluster, warehouses: int) -> None:
        self._size = Namespace(warehouses=warehouses, threads=1)
        go_tpc(cluster, self._size, "prepare", "--no-check").run(LOAD_SECONDS)

    def progress(self, cluster: Cluster) -> int:
        """A number that rises with the committed transactions."""
        with cluster.session(self.name) as session:
            return int(session.value("select sum(d_next_o_id) from district"))

    @contextmanager
    def in_use(self, cluster: Cluster) -> Iterator[None]:
        """Runs transactions before, during and after the block."""
        run = go_tpc(cluster, self._size, "run", "--ignore-error")

        def wait_for_orders() -> None:
            wanted = self.progress(cluster) + NEW_ORDERS
            run.wait_until("to commit orders", lambda: self.progress(cluster) >= wanted, LOAD_SECONDS)

        run.start()
        try:
            wait_for_orders()
            yield
            wait_for_orders()
            run.stop()
        finally:
            run.kill()

    def check(self, cluster: Cluster) -> None:
        check_tpcc(cluster, self._size)


class SmallBank(Bank):
    """Like `Tpcc`, for a store that is too slow for it."""

    name, table = DATABASE, "ledger"
    columns = {"trial": "amount", "first": "payer", "second": "payee"}

    def __init__(self, cluster: Cluster, seed: int) -> None:
        super().__init__(cluster, SMALL_ACCOUNTS, seed)

    def progress(self, cluster: Cluster) -> int:
        with cluster.session(self.name) as session:
            return int(session.value("select count(*) from ledger"))

    @contextmanager
    def in_use(self, cluster: Cluster) -> Iterator[None]:
        self._cluster = cluster
        with self.in_business():
            yield

    def check(self, cluster: Cluster) -> None:
        self.check_copy(cluster, None)


type Database = Tpcc | SmallBank
