"""An S3 server on loopback that fails on demand, and whose clock can be set. s3.py has a real one."""

import contextlib
import hashlib
import http.server
import os
import re
import threading
import time
from bisect import bisect_right
from datetime import UTC, datetime
from unittest import mock
from urllib.parse import parse_qsl, unquote, urlsplit

LOCATION = "s3://bucket/kv"
HANG_UP = -1
PAGE_NAMES = 1000


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self, status, body=b"", **headers):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **headers}.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def serve(self):
        server, url = self.server, urlsplit(self.path)
        query, size = dict(parse_qsl(url.query, True)), int(self.headers.get("Content-Length", 0))
        key, body = unquote(url.path).removeprefix("/bucket").lstrip("/"), self.rfile.read(size)
        method = "LIST" if "list-type" in query else "DELETE" if "delete" in query else self.command
        server.last_headers = self.headers
        status = HANG_UP if len(body) < size else server.fault(method, key)
        if status == HANG_UP:
            self.close_connection = True
        elif status:
            self.answer(status, f"<Error><Code>{server.code}</Code><Message>Refused</Message></Error>".encode())
        else:
            with server.lock:
                status, body, headers = self.result(method, key, query, body)
            self.answer(status, body, **headers)

    def result(self, method, key, query, body):
        server, objects = self.server, self.server.objects
        data, written = objects.get(key, (None, 0))
        tag = data is not None and f'"{hashlib.sha256(data).hexdigest()}"'
        if method == "LIST":
            row = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>{:%FT%TZ}</LastModified></Contents>"
            after, prefix = query.get("continuation-token", ""), query.get("prefix", "")
            if not after:
                server.listed[prefix] = server.names(prefix)
                after = query.get("start-after", "") * server.knows_start_after
            first = bisect_right(server.listed[prefix], after)
            page = server.listed[prefix][first : first + PAGE_NAMES]
            rows = [
                row.format(name, len(found[0]), datetime.fromtimestamp(found[1], UTC))
                for name in page
                if (found := objects.get(name, server.unknown_object))
            ]
            if first + PAGE_NAMES < len(server.listed[prefix]):
                rows.append(f"<IsTruncated>true</IsTruncated><NextContinuationToken>{page[-1]}</NextContinuationToken>")
            return 200, f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode(), {}
        if self.command == "DELETE":
            objects.pop(key, None)
            return 204, b"", {}
        if method == "DELETE":
            names = re.findall("<Key>(.*?)</Key>", body.decode())
            rows = [f"<Deleted><Key>{name}</Key></Deleted>" for name in names if [objects.pop(name, None)]]
            return 200, f"<DeleteResult>{''.join(rows)}</DeleteResult>".encode(), {}
        if method == "POST":
            if "uploadId" in query:
                server.put(key, b"".join(part for _, part in sorted(server.parts.pop(key).items())))
            return 200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>", {}
        if "partNumber" in query:
            server.parts.setdefault(key, {})[int(query["partNumber"])] = body
            return 200, b"", {"ETag": "1"}
        if method == "PUT":
            wanted = tag and server.matched_e_tag(tag)
            if (self.headers["If-None-Match"] and tag) or self.headers["If-Match"] not in (None, wanted):
                return 412, b"", {}
            server.put(key, body)
            return 200, b"", {"ETag": "1"}
        if data is None:
            return 404, b"", {}
        headers = {"ETag": server.shown_e_tag(tag), "Last_Modified": self.date_time_string(written)}
        if wanted := [*map(int, re.findall(r"\d+", self.headers.get("Range", "")))]:
            span = f"bytes {wanted[0]}-{wanted[1]}/{len(data)}"
            return 206, data[wanted[0] : wanted[1] + 1], headers | {"Content_Range": span}
        return 200, data, headers

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def log_message(self, *arguments):
        pass


class MockS3(http.server.ThreadingHTTPServer):
    """`fault(method, key)` may wait, and may return a status, which is sent with `code`, or HANG_UP."""

    request_queue_size = 128

    def __init__(self, host="127.0.0.1"):
        super().__init__((host, 0), _Handler)
        self.objects, self.parts, self.lock = {}, {}, threading.Lock()
        self.listed = {}
        """By prefix: the names of the last listing, for its later pages."""
        self.fault, self.code, self.ahead_s = lambda method, key: None, "Refused", 0
        self.shown_e_tag = self.matched_e_tag = lambda quoted: quoted
        """The form in which it sends an ETag, and the only one that it accepts in If-Match."""
        self.knows_start_after = True
        self.unknown_object = None
        """The data and time with which it lists those of the `names` that it does not have."""

    def names(self, prefix):
        return sorted(name for name in self.objects if name.startswith(prefix))

    def put(self, key, data):
        self.objects[key] = (data, time.time() + self.ahead_s)

    def load(self, directory):
        for path in filter(os.path.isfile, directory.rglob("*")):
            self.put(f"kv/{path.relative_to(directory)}", path.read_bytes())

    def handle_error(self, *arguments):
        pass


@contextlib.contextmanager
def mock_s3(tls=None, host="127.0.0.1"):
    """Start a server, and point all AWS_ variables at it, including the fallback for missing keys."""
    with MockS3(host) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        url = f"{'https' if tls else 'http'}://{host}:{server.server_port}"
        variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        variables |= {"AWS_ENDPOINT_URL": url, "AWS_METADATA_ENDPOINT": url, "AWS_REGION": "us-east-1"}
        variables |= {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy"}
        variables |= {"NO_PROXY": host, "no_proxy": host}
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            with mock.patch.dict(os.environ, variables, clear=True):
                yield server
        finally:
            server.shutdown()
