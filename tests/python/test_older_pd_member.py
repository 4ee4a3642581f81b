"""PD warns of scheduling settings that a member of release 0.3.0 would drop."""

import http.server
import json
import threading

from client.ctl import Ctl


def test_a_change_that_an_older_member_would_drop_has_a_warning(start):
    status = {"version": "v8.5.0"}

    class Member(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(status).encode()
            self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Member) as server, start("older-member") as cluster:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        ctl, url = Ctl(cluster.pd_address), f"http://127.0.0.1:{server.server_port}"
        cluster.http("members", {"url": url, "learner": True})
        assert url in ctl("config", "set", "halt-scheduling", "true")
        assert url not in ctl("config", "set", "max-snapshot-count", "5")
        assert url in ctl("scheduler", "add", "grant-leader-scheduler", str(cluster.stores[0].id))
        status["basalt_supported_level"] = 3
        assert url not in ctl("scheduler", "pause", "all", "60")
        server.shutdown()
