"""The routes of the web process. All of them only read."""

import asyncio
import ipaddress
import os
import socket
from collections.abc import Awaitable, Callable
from importlib.resources import files

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from shardkv.errors import InvalidArgument
from shardkv.servers.web.client_survey import ClientSurveyor
from shardkv.servers.web.collector import ClusterSample, Collector
from shardkv.servers.web.exposition import exposition
from shardkv.servers.web.login import WebLogin
from shardkv.servers.web.overview import overview
from shardkv.servers.web.queue_figures import QueueSample, as_seen_with
from shardkv.servers.web.queue_survey import QueueSurveyor
from shardkv.transport.address import is_socket, parse_address
from shardkv.transport.security.access import OPEN_RIGHTS, Rights

HEADERS = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
MEDIA_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
METRICS_TYPE = "text/plain; version=0.0.4"

Endpoint = Callable[[Request], Awaitable[Response]]


def create_app(
    collector: Collector, surveyor: QueueSurveyor, clients: ClientSurveyor, login: WebLogin, *, any_host: bool
) -> Starlette:
    """Create the application. `any_host`: also answer requests that name this server by a DNS name."""

    def queues(request: Request, snapshot: ClusterSample) -> QueueSample | None:
        sample = surveyor.latest(snapshot)
        return None if sample is None else as_seen_with(request.state.rights, sample)

    async def metrics(request: Request) -> Response:
        snapshot, addresses = await collector.snapshot(), None
        if request.query_params.get("local") in ("1", "true"):
            addresses = await asyncio.to_thread(local_addresses, [each.address for each in snapshot.processes])
        return Response(exposition(snapshot, addresses, queues(request, snapshot)), media_type=METRICS_TYPE)

    async def page_data(request: Request) -> Response:
        snapshot = await collector.snapshot()
        data = overview(snapshot, queues(request, snapshot), clients.latest(snapshot))
        return Response(data, media_type="application/json")

    async def ready(request: Request) -> Response:
        return JSONResponse({"pid": os.getpid()})

    endpoints: dict[str, Endpoint] = {"metrics": metrics, "overview.json": page_data}
    for file in (files("shardkv.servers.web") / "static").iterdir():
        if media_type := MEDIA_TYPES.get(file.name.rpartition(".")[2]):
            endpoints[file.name.removesuffix("index.html")] = _static(file.read_bytes(), media_type)
    endpoints = {path: _with_login(each, login) for path, each in endpoints.items()} | {"ready": ready}
    return Starlette(routes=[Route(f"/{path}", _guarded(each, any_host=any_host)) for path, each in endpoints.items()])


def _static(content: bytes, media_type: str) -> Endpoint:
    async def endpoint(request: Request) -> Response:
        return Response(content, media_type=media_type)

    return endpoint


def _with_login(endpoint: Endpoint, login: WebLogin) -> Endpoint:
    async def with_login(request: Request) -> Response:
        if not (login.required or await login.is_stranger(request)):
            request.state.rights = Rights(everywhere=OPEN_RIGHTS)
            response = await endpoint(request)
            if not login.required:  # this may have been the first contact with the cluster
                return response
        return await login.refusal(request) or await endpoint(request)

    return with_login


def _guarded(endpoint: Endpoint, *, any_host: bool) -> Endpoint:
    """Check the Host header, or any web site could point a name of its own at 127.0.0.1 and read the page."""

    async def guarded(request: Request) -> Response:
        if any_host or _is_literal_host(request.headers.get("host", "localhost")):
            response = await endpoint(request)
        else:
            response = PlainTextResponse("Unknown host name. Use localhost or an IP address.\n", 400)
        response.headers.update(HEADERS)
        return response

    return guarded


def _is_literal_host(header: str) -> bool:
    host = header[1:].partition("]")[0] if header.startswith("[") else header.partition(":")[0]
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host.lower() == "localhost"
    return True


def local_addresses(addresses: list[str]) -> set[str]:
    """Return the addresses that belong to this machine. Blocks while it resolves names."""
    return set(filter(_is_local, addresses))


def _is_local(address: str) -> bool:
    try:
        host, _ = parse_address(address.rpartition("://")[2])
        if not is_socket(host):
            with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
                probe.bind((host, 0))
    except OSError, InvalidArgument:
        return False
    return True
