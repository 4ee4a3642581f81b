"""Accounts, and a ledger of the transfers between them. Only a snapshot of one moment has books that balance."""

import itertools
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

from harness.cluster import Cluster
from harness.process import Failure, wait_until
from harness.sql import Session, SqlError
from workloads.checks import check_tables, expect

DATABASE = "bank"
OPENING_BALANCE = 1000
REGIONS = 8
CLERKS = 2
PAUSE_SECONDS = 0.05
# The profile is too long for a write record, and hardly compressible.
TABLES = (
    "create table account (id int primary key, balance bigint, profile varbinary(1000), key (balance))",
    "create table ledger (id bigint primary key, payer int, payee int, amount int)",
)
DIGESTS = (
    "select count(*), sum(balance), bit_xor(crc32(concat_ws(',', id, balance, hex(profile)))) from account",
    "select count(*), sum(amount), bit_xor(crc32(concat_ws(',', id, payer, payee, amount))) from ledger",
)
WRONG_BALANCES = f"""
    select count(*) from account
    left join (select payer id, sum(amount) paid from ledger group by payer) debits using (id)
    left join (select payee id, sum(amount) received from ledger group by payee) credits using (id)
    where balance != {OPENING_BALANCE} - ifnull(paid, 0) + ifnull(received, 0)
"""


@dataclass(frozen=True)
class Snapshot:
    """The counts, sums and checksums of the tables at a timestamp."""

    ts: int
    digests: list[tuple[str, ...]]


def _digests(session: Session) -> list[tuple[str, ...]]:
    return [session.rows(sql)[0] for sql in DIGESTS]


class Bank:
    def __init__(self, cluster: Cluster, accounts: int, seed: int) -> None:
        self._cluster, self._accounts = cluster, accounts
        self._random = random.Random(seed)
        self._transfer_ids = itertools.count()
        self.transfers = 0
        with cluster.session() as session:
            session.use_new_database(DATABASE)
            for table in TABLES:
                session.execute(table)
            bounds = ",".join(f"({accounts * region // REGIONS})" for region in range(REGIONS))
            session.execute(f"split table account by {bounds}")
            for start in range(0, accounts, 500):
                ids = range(start, min(start + 500, accounts))
                rows = ",".join(f"({row}, {OPENING_BALANCE}, random_bytes(1000))" for row in ids)
                session.execute(f"insert into account values {rows}")

    def _transfer(self, session: Session) -> None:
        payer, payee = self._random.sample(range(self._accounts), 2)
        amount = self._random.randrange(1, 100)
        try:
            session.execute("begin")
            session.execute(f"update account set balance = balance - {amount} where id = {payer}")
            session.execute(f"update account set balance = balance + {amount} where id = {payee}")
            session.execute(f"insert into ledger values ({next(self._transfer_ids)}, {payer}, {payee}, {amount})")
            session.execute("commit")
            self.transfers += 1
        except SqlError:
            # A deadlock, or a node that is down.
            session.execute("rollback")

    def _work(self, clerk: int, stop: threading.Event) -> None:
        with self._cluster.session(DATABASE) as session:
            session.execute(f"set tidb_enable_async_commit = {clerk % 2}, tidb_enable_1pc = {clerk % 2}")
            while not stop.wait(PAUSE_SECONDS):
                self._transfer(session)

    @contextmanager
    def in_business(self) -> Iterator[None]:
        """Runs transfers during the block, some with 2PC and some with async commit."""
        stop = threading.Event()
        with ThreadPoolExecutor(CLERKS) as pool:
            clerks = [pool.submit(self._work, clerk, stop) for clerk in range(CLERKS)]
            try:
                self.wait_for_transfers()
                yield
                self.wait_for_transfers()
            finally:
                stop.set()
        for clerk in clerks:
            clerk.result()

    def wait_for_transfers(self) -> None:
        wanted = self.transfers + 10
        wait_until("ten transfers", lambda: self.transfers >= wanted)

    def split(self) -> None:
        rows = ",".join(f"({row})" for row in self._random.sample(range(self._accounts), 3))
        with self._cluster.session(DATABASE) as session:
            if session.value(f"split table account by {rows}") == "0":
                raise Failure("no region was split")

    def snapshot(self) -> Snapshot:
        with self._cluster.session(DATABASE) as session:
            session.execute("begin")
            return Snapshot(int(session.value("select @@tidb_current_ts")), _digests(session))

    def check_copy(self, cluster: Cluster, snapshot: Snapshot | None) -> None:
        """Checks the books in `cluster`, and that they equal `snapshot` if there is one."""
        with cluster.session(DATABASE) as session:
            digests = _digests(session)
            if snapshot:
                expect("the counts, sums and checksums", digests, snapshot.digests)
            totals = (str(self._accounts), str(self._accounts * OPENING_BALANCE))
            expect("the accounts and their total", digests[0][:2], totals)
            expect("accounts that disagree with the ledger", session.value(WRONG_BALANCES), "0")
            check_tables(session)
