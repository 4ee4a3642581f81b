"""Many idle HTTP/2 connections to a node and to PD, and a restart of the node beside them."""

import resource
import socket
from contextlib import ExitStack

from client.protos import kv

from .testbed import Testbed, proc_value

SETTINGS, HEADERS, DATA = 4, 1, 0
END_STREAM, END_HEADERS, ACK = 1, 4, 1


def frame(kind, flags=0, stream=0, payload=b""):
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS)


def request_headers(path, stream):
    fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "basalt"}
    fields["content-type"] = "application/grpc"
    # Literal fields of HPACK, without indexing.
    block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items()).encode()
    return frame(HEADERS, END_HEADERS, stream, block)


def call(connection, path, stream):
    """Makes a gRPC call with an empty request. Returns whether a response message arrives."""
    try:
        connection.sendall(request_headers(path, stream) + frame(DATA, END_STREAM, stream, bytes(5)))
        has_message = False
        with connection.makefile("rb") as frames:
            while len(head := frames.read(9)) == 9:
                frames.read(int.from_bytes(head[:3], "big"))
                has_message |= head[3] == DATA
                if head[3] == SETTINGS and not head[4] & ACK:
                    connection.sendall(frame(SETTINGS, ACK))
                if head[3] == HEADERS and head[4] & END_STREAM:
                    break
        return has_message
    except OSError:
        return False


def run(stack, root, count=10_000):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    bed = Testbed(stack, root, root / "node", f"basalt.max-connections = {count + 100}", cores=2)
    for name, address, pid, path in [
        ("node", bed.store.address, bed.store.pid, "/tikvpb.Tikv/RawGet"),
        ("PD", bed.pd["address"], bed.pd["pid"], "/pdpb.PD/GetMembers"),
    ]:
        with ExitStack() as sockets:
            before, connections = proc_value(pid, "status", "VmRSS"), []
            for _ in range(count):
                connection = sockets.enter_context(socket.create_connection(address.rsplit(":", 1), timeout=10))
                connection.sendall(PREFACE)
                if call(connection, path, 1):
                    connections.append(connection)
            served = sum(call(connection, path, 3) for connection in connections)
            each = (proc_value(pid, "status", "VmRSS") - before) / served
            bed.stop()
            bed.start()
            assert bed.ask(b"k", kv.RawPutRequest(key=b"k", value=b"v")) == kv.RawPutResponse()
            print(f"{name}: {served} of {count} connections served twice, {each:.1f} KiB each; the node has restarted")
