"""`ConnectionView`: a connection as the guard, the meter, the slow log and the list of clients see it.

A connection imports those four, so they cannot import it.
"""

from typing import Protocol

from shardkv.limits import Limits
from shardkv.transport.serving.admission.open_request import AdmittedConnection
from shardkv.transport.serving.server_handshake import ServerHandshake
from shardkv.wire.clients import ClientLabel, ClientPart
from shardkv.wire.frames import Request
from shardkv.wire.messages import Context


class ConnectionView(AdmittedConnection, Protocol):
    """`ServerConnection` implements and describes the members."""

    handshake: ServerHandshake
    contexts: dict[int, Context]

    @property
    def client(self) -> ClientLabel | None: ...
    @property
    def transaction_limits(self) -> Limits: ...
    def describe(self, label: ClientLabel) -> ClientPart: ...
    def keys_of(self, request: Request) -> tuple[str, bytes | None, bytes | None]: ...
    def sender_of(self, request: Request) -> tuple[ConnectionView, Request]: ...
    def is_for_status_page(self, request: Request) -> bool: ...
    def close(self) -> None: ...
    def abort(self, event: str) -> None: ...
    def drop(self) -> None: ...
