"""Heavy clients, each on a connection of its own."""

import collections
import queue
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress

import grpc
from google.protobuf.message import Message

from .batch import Command, command
from .protos import tikv


def connect(address: str) -> grpc.Channel:
    """A channel that shares its socket with no other, and reads only as far as its caller does."""
    options = {"max_receive_message_length": -1, "enable_http_proxy": 0, "use_local_subchannel_pool": 1}
    options["http2.bdp_probe"] = 0
    return grpc.insecure_channel(address, [("grpc." + name, value) for name, value in options.items()])


def outcome(response: Message) -> str:
    """`ok`, or the reason of a region error."""
    error = response.region_error
    return (error.server_is_busy.reason or error.message) if response.HasField("region_error") else "ok"


class Unread:
    """A stream of BatchCommands that sends each request as a message, and reads no response."""

    def __init__(self, address: str, requests: Iterable[Message] = ()) -> None:
        self._messages: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._channel = connect(address)
        method = self._channel.stream_stream("/tikvpb.Tikv/BatchCommands", None, tikv.BatchCommandsResponse.FromString)
        self._call = method(iter(self._messages.get, None))
        for request in requests:
            self._messages.put(_encode([command(request)]))

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self._messages.put(None)
        self._call.cancel()
        self._channel.close()

    def send_together(self, requests: Iterable[Message]) -> None:
        self._messages.put(_encode([command(request) for request in requests]))


class Callers(Unread):
    """Callers on one stream, which each repeat `request` at once. `renew` returns it for a region that has changed."""

    def __init__(self, address: str, request: Message, count: int, renew: Callable[[], Message] | None = None) -> None:
        super().__init__(address)
        self.outcomes: collections.Counter[str] = collections.Counter()
        self._message, self._renew = _encode([command(request)]), renew
        for _ in range(count):
            self._messages.put(self._message)
        threading.Thread(target=self._repeat, daemon=True).start()

    def _repeat(self) -> None:
        with suppress(grpc.RpcError):
            for batch in self._call:
                for response in batch.responses:
                    result = getattr(response, response.WhichOneof("cmd"))
                    self.outcomes[outcome(result)] += 1
                    if self._renew and result.region_error.HasField("epoch_not_match"):
                        self._message = _encode([command(self._renew())])
                    self._messages.put(self._message)


def _encode(commands: list[Command]) -> bytes:
    return tikv.BatchCommandsRequest(requests=commands, request_ids=range(len(commands))).SerializeToString()
