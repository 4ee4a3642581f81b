"""Many small messages at once, on a connection that has only HTTP/2's default window."""

import socket
from contextlib import ExitStack

from client.cluster import CALL_SECONDS
from client.protos import pdpb
from size_bench.connections import DATA, PREFACE, call, frame, request_headers

MESSAGES = 1000


def test_a_burst_on_a_late_connection_is_served(cluster):
    message = pdpb.TsoRequest(header=cluster.header, count=1).SerializeToString()
    with ExitStack() as stack:
        # The first connections take the large windows.
        for _ in range(20):
            connection = stack.enter_context(socket.create_connection(cluster.pd_address.rsplit(":", 1), CALL_SECONDS))
            connection.sendall(PREFACE)
            assert call(connection, "/pdpb.PD/GetMembers", 1)
        burst = frame(DATA, 0, 3, len(message).to_bytes(5, "big") + message) * MESSAGES
        connection.sendall(request_headers("/pdpb.PD/Tso", 3) + burst)
        frames, responses = stack.enter_context(connection.makefile("rb")), 0
        while responses < MESSAGES and len(head := frames.read(9)) == 9:
            frames.read(int.from_bytes(head[:3], "big"))
            responses += head[3] == DATA
        assert responses == MESSAGES
