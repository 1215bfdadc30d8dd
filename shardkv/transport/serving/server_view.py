"""`ServerView`: a server as its connections see it. The server imports them, so they cannot import it."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Protocol

from shardkv.transport.loop import Tick
from shardkv.transport.outbox import LingeringClose
from shardkv.transport.serving.admission.load_limits import Admission
from shardkv.transport.serving.admission.memory_budget import MemoryBudget
from shardkv.transport.serving.admission.open_request import OpenRequestOf
from shardkv.transport.serving.admission.waiting_room import WaitingRoom
from shardkv.transport.serving.client_list import ClientList
from shardkv.transport.serving.guard import Guard
from shardkv.transport.serving.meter import Meter
from shardkv.transport.serving.server_handshake import HandshakeServer
from shardkv.wire.frames import Read, Values
from shardkv.wire.messages import Hello


class ServerView(HandshakeServer, Protocol):
    """`Server` implements and describes the members. `Any` stands for `ServerConnection`."""

    # Its parts

    admission: Admission
    clients: ClientList
    memory: MemoryBudget
    meter: Meter
    waiting_room: WaitingRoom[Any]
    tick: Tick

    @property
    def guard(self) -> Guard: ...

    # Its service

    hello_delay_s: float
    keeps_margin: bool
    reserves_replies: bool
    read_at_once: Callable[[Read], Values | None] | None

    def title(self) -> str: ...
    def unready(self) -> str: ...
    def reply_later(self, opened: OpenRequestOf[Any], answer: Awaitable[Any]) -> None: ...

    # Its connections

    connections: set[Any]
    connection_numbers: Iterator[int]
    newcomers: dict[Any, None]
    lingering: set[LingeringClose]

    def make_room(self) -> bool: ...
    def admit(self, connection: Any, peer: Hello) -> bool: ...
    def forget(self, connection: Any) -> None: ...
    def on_closed(self, connection: Any) -> None: ...

    # Its load

    answered: int
    busy: bool
    draining: bool
    finishing: Any
    load_check_scheduled: bool
    ready: deque[Any]

    def add_ready(self, connection: Any) -> None: ...
    def has_bulk_ready(self) -> bool: ...
    def schedule_load_check(self) -> None: ...
