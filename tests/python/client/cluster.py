"""A cluster as a client sees it: a placement driver that knows regions and timestamps, and stores to call."""

import json
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from typing import Optional

import grpc
from google.protobuf.message import Message

from .codec import encoded
from .patience import wait_for
from .protos import METHODS, PdStub, TikvStub, kv, metapb, pdpb

CALL_SECONDS = 30
"""How long a call may take: far more than any needs on a busy machine."""

_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
_METHOD_OF = {method.input_type.full_name: method.name for method in METHODS}


class Store:
    """One node of the cluster."""

    def __init__(self, about: dict):
        self.id: int = about["store_id"]
        self.pid: int = about["pid"]
        self.address: str = about["address"]
        self.status: str = about["status"]
        self.channel = grpc.insecure_channel(self.address, options=_OPTIONS)
        self.stub = TikvStub(self.channel)

    def ask(self, request: Message, **options) -> Message:
        """Calls the method that takes this kind of request."""
        return self.begin(request, **options).result()

    def metric(self, name: str, combine: Callable[[Iterable[int]], int] = sum) -> int:
        """A metric of its status page, combined over all labels."""
        with urllib.request.urlopen(f"{self.status}/metrics", timeout=CALL_SECONDS) as answer:
            lines = answer.read().decode().splitlines()
        return combine(int(line.rpartition(" ")[2]) for line in lines if line.startswith((name + "{", name + " ")))

    def begin(self, request: Message, timeout: float = CALL_SECONDS, **options) -> grpc.Future:
        """As `ask`, without waiting for the answer."""
        method = getattr(self.stub, _METHOD_OF[request.DESCRIPTOR.full_name])
        return method.future(request, timeout=timeout, **options)


class Client:
    """Calls of one region at one store. What its requests are is in `calls`."""

    def __init__(self, store: Store, context: kv.Context):
        self.store = store
        self.context = context

    def using(self, **fields) -> "Client":
        """The same with other fields in the context of its requests."""
        context = kv.Context()
        context.CopyFrom(self.context)
        for name in fields:
            context.ClearField(name)
        context.MergeFrom(kv.Context(**fields))
        return Client(self.store, context)

    def ask(self, request: Message, **options) -> Message:
        """The answer to a request, without what it says of its own costs."""
        return without_costs(self.begin(request, **options).result())

    def begin(self, request: Message, **options) -> grpc.Future:
        """As `ask`, without waiting for the answer."""
        return self.store.begin(self.filled(request), **options)

    def filled(self, request: Message) -> Message:
        """The request with this client's context."""
        request.context.CopyFrom(self.context)
        return request


def without_costs(answer: Message) -> Message:
    """Clears `exec_details_v2`, which a server may fill or not."""
    if "exec_details_v2" in answer.DESCRIPTOR.fields_by_name:
        answer.ClearField("exec_details_v2")
    return answer


class Cluster:
    """A running cluster; `about` is what it said when it was ready."""

    def __init__(self, about: dict, api_version: int = 0):
        self.api_version = api_version
        self.stores = [Store(node) for node in about["nodes"]]
        self.pd_address: str = about["pd"]
        self.pd_pid: int = about["pd_pid"]
        self.pd_channel = grpc.insecure_channel(self.pd_address)
        self.pd = PdStub(self.pd_channel)
        self.id: int = self.pd.GetMembers(pdpb.GetMembersRequest(), timeout=CALL_SECONDS).header.cluster_id

    def close(self) -> None:
        """Closes its connections."""
        for channel in [self.pd_channel, *(store.channel for store in self.stores)]:
            channel.close()

    @property
    def header(self) -> pdpb.RequestHeader:
        return pdpb.RequestHeader(cluster_id=self.id)

    def store(self, store_id: int) -> Store:
        return next(store for store in self.stores if store.id == store_id)

    def place(self, key: bytes) -> pdpb.GetRegionResponse:
        """The region of a client's key, and its leader, as the placement driver knows them."""
        request = pdpb.GetRegionRequest(header=self.header, region_key=encoded(key))
        return self.pd.GetRegion(request, timeout=CALL_SECONDS)

    def client(self, key: bytes) -> Client:
        """Calls of the region of a client's key, at its leader."""
        place = wait_for("a leader", lambda: self._led(key))
        return self.client_of(place.region, place.leader)

    def _led(self, key: bytes) -> Optional[pdpb.GetRegionResponse]:
        place = self.place(key)
        return place if place.leader.id else None

    def client_of(self, region: metapb.Region, peer: Optional[metapb.Peer] = None) -> Client:
        """Calls of a region at one of its peers; by default the first one."""
        peer = peer or region.peers[0]
        context = kv.Context(region_id=region.id, region_epoch=region.region_epoch, peer=peer)
        context.api_version = self.api_version
        return Client(self.store(peer.store_id), context)

    def split(self, key: bytes, *at: bytes) -> "list[metapb.Region]":
        """Splits the region of `key` and waits until the placement driver knows; the regions that result, in order."""

        def at_leader() -> Optional[kv.SplitRegionResponse]:
            # PD learns of a new leader only after its election.
            answer = self.client(key).ask(kv.SplitRegionRequest(split_keys=at))
            return None if answer.region_error.HasField("not_leader") else answer

        answer = wait_for("the leader to split", at_leader)
        assert not answer.HasField("region_error"), answer
        self.wait_until_known(answer.regions)
        return list(answer.regions)

    def wait_until_known(self, regions: Iterable[metapb.Region]) -> None:
        """Returns when the placement driver knows of what a split has made."""
        for region in regions:
            wait_for("the placement driver to know of a split", lambda region=region: self._knows(region))

    def _knows(self, region: metapb.Region) -> bool:
        request = pdpb.GetRegionRequest(header=self.header, region_key=region.start_key)
        place = self.pd.GetRegion(request, timeout=CALL_SECONDS)
        return place.region == region and place.leader.id != 0

    def timestamps(self, count: int) -> int:
        """The first one of so many timestamps in a row that nobody else has."""
        request = pdpb.TsoRequest(header=self.header, count=count, dc_location="global")
        answers: Iterator = self.pd.Tso(iter([request]), timeout=CALL_SECONDS)
        last = next(answers).timestamp
        return (last.physical << 18) + last.logical - count + 1

    def http(self, path: str, body: Optional[dict] = None) -> dict:
        """A GET of the placement driver, or a POST of a body."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.pd_address}/pd/api/v1/{path}", data=data)
        with urllib.request.urlopen(request, timeout=CALL_SECONDS) as answer:
            text = answer.read()
        try:
            return json.loads(text)
        except ValueError:
            return {}
