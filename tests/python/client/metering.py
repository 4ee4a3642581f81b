"""A subscriber of a node's metering, as Top SQL's collector is."""

import threading
from collections import defaultdict
from contextlib import suppress

import grpc

from .cluster import Store
from .protos import MeteringStub, metering

FREQUENT_REPORTS = 'resource-metering.report-receiver-interval = "500ms"\n'


class Subscriber:
    """Reads the records of one node within a `with` block."""

    def __init__(self, store: Store, seconds: float = 300):
        self._call = MeteringStub(store.channel).Subscribe(metering.ResourceMeteringRequest(), timeout=seconds)
        self._reader = threading.Thread(target=self._read)
        self.items: dict[bytes, list] = defaultdict(list)
        """The items of each tag, in the order in which they came."""

    def __enter__(self) -> Subscriber:
        self._reader.start()
        return self

    def __exit__(self, *_) -> None:
        self._call.cancel()
        self._reader.join()

    def _read(self) -> None:
        with suppress(grpc.RpcError):
            for message in self._call:
                self.items[message.record.resource_group_tag].extend(message.record.items)

    def total(self, tag: bytes, field: str) -> int:
        return sum(getattr(item, field) for item in self.items[tag])
