"""A node that crashes while it competes for the cluster's first region."""

import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import pytest
from client.cluster import CALL_SECONDS, Store
from client.protos import PdStub, metapb, pdpb
from client.servers import start_node, start_pd

CONFIG = "storage.reserve-space = 0\n"


class Proxy(grpc.GenericRpcHandler):
    """Forwards unary calls to PD, but withholds the bootstrap request."""

    def __init__(self, stack, channel):
        self.channel, self.request, self.has_request = channel, None, threading.Event()
        server = grpc.server(ThreadPoolExecutor(8), handlers=[self])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        stack.callback(server.stop, None)

    def service(self, details):
        return grpc.unary_unary_rpc_method_handler(lambda body, context: self.forward(details.method, body, context))

    def forward(self, method, body, context):
        if method.endswith("/Bootstrap"):
            self.request = pdpb.BootstrapRequest.FromString(body)
            self.has_request.set()
            context.abort(grpc.StatusCode.UNAVAILABLE, "withheld")
        response = self.channel.unary_unary(method)(body, timeout=CALL_SECONDS)
        if not method.endswith("/GetMembers"):
            return response
        members = pdpb.GetMembersResponse.FromString(response)
        for member in [members.leader, *members.members]:
            member.client_urls[:] = [f"http://{self.address}"]
        return members.SerializeToString()


@pytest.mark.parametrize("wins", [True, False])
def test_restarted_node_keeps_its_first_region_only_if_it_won(tmp_path, wins):
    with ExitStack() as stack:
        pd = start_pd(stack, tmp_path).ready()["address"]
        proxy = Proxy(stack, stack.enter_context(grpc.insecure_channel(pd)))
        node = start_node(stack, tmp_path, tmp_path / "node", proxy.address, CONFIG)
        assert proxy.has_request.wait(CALL_SECONDS)
        node.kill()

        request = proxy.request
        if not wins:
            request.store.id, request.region.id = 101, 102
            request.store.address = request.store.status_address = proxy.address
            request.region.peers[0].CopyFrom(metapb.Peer(id=103, store_id=101))
        assert not PdStub(proxy.channel).Bootstrap(request, timeout=CALL_SECONDS).header.HasField("error")
        # PD may lack the winner's region until its first heartbeat.
        url = f"http://{pd}/pd/api/v1/admin/cache/region/{request.region.id}"
        urllib.request.urlopen(urllib.request.Request(url, method="DELETE"), timeout=CALL_SECONDS).close()

        store = Store(start_node(stack, tmp_path, tmp_path / "node", pd, CONFIG).ready())
        stack.callback(store.channel.close)
        assert store.metric("basalt_shard_regions") == int(wins)
        assert not (tmp_path / "node" / "bootstrapping").exists()
