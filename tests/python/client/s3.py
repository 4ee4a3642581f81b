"""An S3 server in memory that counts its requests. It checks only the id of an access key."""

import bisect
import re
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

PAGE = 1000


class Bucket(ThreadingHTTPServer):
    """Serves on a free loopback port while it is entered."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Request)
        self.files, self.requests, self.access_key = {}, Counter(), "one"
        # The next put takes effect, and is answered with a server error.
        self.fails_next_put = False
        # No file is replaced or deleted, as under Google's Bucket Lock.
        self.retains = False

    def __enter__(self):
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """Clients may be killed."""

    def url(self, prefix, credentials=None):
        credentials = credentials or f"access-key={self.access_key}&secret-access-key=s"
        return f"s3://b/{prefix}?endpoint=http://127.0.0.1:{self.server_port}&{credentials}"

    def listing(self, query):
        names = sorted(name for name in list(self.files) if name.startswith(query.get("prefix", "")))
        first = bisect.bisect(names, query.get("continuation-token", query.get("start-after", "")))
        entry = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2030-01-01T00:00:00Z</LastModified></Contents>"
        parts = [entry.format(name, len(self.files.get(name, ""))) for name in names[first : first + PAGE]]
        if first + PAGE < len(names):
            parts.append(f"<NextContinuationToken>{names[first + PAGE - 1]}</NextContinuationToken>")
        return f"<ListBucketResult>{''.join(parts)}</ListBucketResult>"

    def add_history(self, prefix, before, days):
        """Adds the names that three earlier writers would have left, at one flush in 10 s."""
        for number in range(days * 8640):
            for writer in 1, 2, 3:
                ts = before - ((days * 8640 - number) * 10_000 << 18) + writer
                flush = f"{writer:016x}-{number}"
                for name in f"backupmeta/{ts}-{ts}-{flush}.meta", f"20000101/00/1/{ts}-0-{flush}.log":
                    self.files[f"{prefix}/v1/{name}"] = b""


class Request(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def respond(self):
        url, body = urlsplit(self.path), self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.server.requests["LIST" if "list-type" in url.query else self.command] += 1
        self.extra = {"ETag": "e", "Last-Modified": self.date_time_string()}
        status, contents = self.outcome(unquote(url.path).removeprefix("/b/"), dict(parse_qsl(url.query)), body)
        self.send_response(status)
        for header in {**self.extra, "Content-Length": len(contents)}.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else contents)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond

    def outcome(self, name, query, body):
        files = self.server.files
        if f"Credential={self.server.access_key}/" not in self.headers["Authorization"]:
            return 403, b""
        if "list-type" in query:
            return 200, self.server.listing(query).encode()
        if self.server.retains and (self.command in ("POST", "DELETE") or (self.command == "PUT" and name in files)):
            return 403, b""
        if self.command == "PUT":
            if self.headers["If-None-Match"] and name in files:
                return 412, b""
            files[name], fails, self.server.fails_next_put = body, self.server.fails_next_put, False
            return 500 if fails else 200, b""
        if self.command in ("POST", "DELETE"):
            names = re.findall("<Key>(.*?)</Key>", body.decode()) or [name]
            for each in names:
                files.pop(each, None)
            results = "".join(f"<Deleted><Key>{each}</Key></Deleted>" for each in names)
            return 200, f"<DeleteResult>{results}</DeleteResult>".encode()
        if name in files and self.headers["Range"]:
            first, last = map(int, re.findall(r"\d+", self.headers["Range"]))
            self.extra["Content-Range"] = f"bytes {first}-{last}/{len(files[name])}"
            return 206, files[name][first : last + 1]
        return (200, files[name]) if name in files else (404, b"")
