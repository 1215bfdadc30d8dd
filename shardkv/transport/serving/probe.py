"""Answers `GET /ready` on the port of a process, for Kubernetes and load balancers: 200 if it is ready, else 503.

A probe needs no credentials, so the answer contains no names and no data. Nothing after the request line is used.
"""

import re

_REQUEST_LINE = re.compile(rb"GET /ready HTTP/1\.[01]\r?\n")


def is_probe(start: bytes | bytearray) -> bool:
    """Return whether a connection that starts with these bytes is a probe. Without HTTP/1.x, it is a Redis command."""
    return _REQUEST_LINE.match(start) is not None


def probe_response(unready: str) -> bytes:
    """Return the response to a probe. `unready`: why the process is not ready; empty if it is."""
    return http_response("503 Service Unavailable", unready) if unready else http_response("200 OK", "Ready.")


def http_response(status: str, text: str) -> bytes:
    """Return the last response of a connection, with one line of text."""
    body = f"{text}\n".encode()
    head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: {len(body)}"
    return head.encode() + b"\r\n\r\n" + body
