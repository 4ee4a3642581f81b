"""A stream of BatchCommands."""

import queue
from collections.abc import Iterable
from typing import Optional

from google.protobuf.message import Message

from .cluster import CALL_SECONDS, Store, without_costs
from .protos import kv, tikv

Command = tikv.BatchCommandsRequest.Request
_FIELD_OF = {field.message_type.full_name: field.name for field in Command.DESCRIPTOR.fields}


def command(request: Optional[Message]) -> Command:
    """`None` is a request without a command."""
    return Command() if request is None else Command(**{_FIELD_OF[request.DESCRIPTOR.full_name]: request})


class Stream:
    """One stream, open within a `with` block. Numbers of requests are given by it, and begin far from 0."""

    def __init__(self, store: Store, metadata: "Iterable[tuple[str, str]]" = (), seconds: float = CALL_SECONDS):
        self._messages: queue.SimpleQueue[Optional[Message]] = queue.SimpleQueue()
        self._next = 1 << 40
        self._answers: dict[int, Optional[Message]] = {}
        self._call = store.stub.BatchCommands(
            iter(self._messages.get, None), timeout=seconds, metadata=tuple(metadata)
        )
        self.order: list[int] = []
        """The numbers of all answers in the order in which they came."""
        self.health = kv.HealthFeedback()
        """The last one that came."""

    def __enter__(self) -> "Stream":
        return self

    def __exit__(self, *_) -> None:
        self._messages.put(None)
        self._call.cancel()

    def send(self, requests: Iterable[Optional[Message]]) -> "list[int]":
        """Sends one message; the numbers of its requests."""
        commands = [command(request) for request in requests]
        numbers = list(range(self._next, self._next + len(commands)))
        self._next += len(commands)
        self._messages.put(tikv.BatchCommandsRequest(requests=commands, request_ids=numbers))
        return numbers

    def receive(self, numbers: "list[int]") -> "list[Optional[Message]]":
        """The answers of these numbers; `None` for one without a command. Each number is answered once."""
        while not all(number in self._answers for number in numbers):
            self._take(next(self._call))
        return [self._answers[number] for number in numbers]

    def _take(self, message: tikv.BatchCommandsResponse) -> None:
        assert len(message.request_ids) == len(message.responses), message
        if message.HasField("health_feedback"):
            self.health = message.health_feedback
        for number, response in zip(message.request_ids, message.responses):
            assert number < self._next and number not in self._answers, number
            kind = response.WhichOneof("cmd")
            self._answers[number] = without_costs(getattr(response, kind)) if kind else None
            self.order.append(number)

    def ask(self, requests: Iterable[Optional[Message]]) -> "list[Optional[Message]]":
        """The answers to the requests of one message."""
        return self.receive(self.send(requests))


def ask_in_batch(store: Store, requests: Iterable[Optional[Message]]) -> "list[Optional[Message]]":
    """The answers to the requests of one message, on a stream of its own."""
    with Stream(store) as stream:
        return stream.ask(requests)
