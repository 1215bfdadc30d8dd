"""Raw connections to the processes of a cluster, and the check that they did no harm."""

import contextlib
import os
import struct
from collections.abc import Iterator
from typing import Any

import msgspec
import psutil

from shardkv.version import __version__
from shardkv.wire.frames import Call, Read, Refused, Reply, Request, decode_reply, encode, route_of
from shardkv.wire.messages import MAGIC, PROTOCOL_VERSION, Hello, Op, raw
from tests.worlds.cluster import ClusterWorld

MIB = 1 << 20
FRAME_BYTES_MAX = 32 * MIB
ANSWER_S = 30.0
"""Only a hang takes this long."""
PROCESSES = ["router-1", "node-1", "meta"]
SHARD, EPOCH = 1, 1
"""The first shard; the one node owns it."""


@contextlib.contextmanager
def unharmed(world: ClusterWorld, *, deletes: bool = False) -> Iterator[None]:
    """Nothing in here may end a process or lose what was written before, unless it `deletes` ranges."""
    value = os.urandom(8)
    with world.client(timeout=10) as db:
        db.put_many({b"0-before": value, b"z-before": value})
        before = lives(world)
        yield
        found = db.get_many([b"0-before", b"z-before"])
        assert deletes or found == {b"0-before": value, b"z-before": value}
        db.put("after", value)
        assert lives(world) == before


def lives(world: ClusterWorld) -> dict[str, tuple[int, float, int]]:
    """Which process each name is, and how often it was restarted."""
    return {
        name: (record["pid"], psutil.Process(record["pid"]).create_time(), record["restarts"])
        for name, record in world.records().items()
    }


class Stranger:
    """A raw connection to one process of the cluster."""

    def __init__(self, world: ClusterWorld, name: str, *, greet: bool) -> None:
        self.socket = world.connect(name, ANSWER_S)
        self._answers = self.socket.makefile("rb")
        if greet:
            self.socket.sendall(hello())
            assert self.answer().id == 0

    def __enter__(self) -> Stranger:
        return self

    def __exit__(self, *_: object) -> None:
        self._answers.close()
        self.socket.close()

    def send(self, request: Any) -> None:
        """Send a request, or a list that looks like one."""
        self.socket.sendall(frame(encode(request)))

    def ask(self, request: Any) -> Reply:
        self.send(request)
        return self.answer()

    def refusal(self, request: Any) -> tuple[str, str]:
        """Code and message of the error a request, or the first of its rows, must get."""
        reply = self.ask(request)
        error = reply if isinstance(reply, Refused) else reply.problems[0]  # type: ignore[union-attr]
        return error.code, error.message

    def closing_error(self) -> Refused:
        """The next reply, which must be an error about the whole connection, and the last one."""
        reply = self.answer()
        assert isinstance(reply, Refused), reply
        assert reply.id == 0
        assert is_sentence(reply.message), reply.message
        assert self.closed()
        return reply

    def answer(self) -> Reply:
        """The next reply."""
        header = self._answers.read(4)
        assert len(header) == 4, "the connection was closed without a word"
        return decode_reply(self._answers.read(int.from_bytes(header, "big")))

    def closed(self) -> bool:
        """Whether the other side closed, once everything was read. Raises TimeoutError when it does not."""
        with contextlib.suppress(ConnectionError):
            while self._answers.read(65536):
                pass
        return True


def call(op: int, payload: Any, *, request_id: int = 7, ctx: int = 0) -> Call:
    return Call(request_id, 0, ctx, None, op, payload if isinstance(payload, msgspec.Raw) else raw(payload))


def read(*keys: bytes, request_id: int = 7, ctx: int = 0, ms: int | None = None) -> Read:
    return Read(request_id, 0, ctx, ms, list(keys))


def to_node(request: Request) -> Request:
    """The same request, naming its shard as a router does."""
    route = route_of(SHARD, EPOCH)
    if isinstance(request, Call):
        return msgspec.structs.replace(request, route=route)
    return msgspec.structs.replace(request, routes=[route] * len(request.keys))


def frame(body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + body


def hello(*, magic: str = MAGIC, protocol: int = PROTOCOL_VERSION, role: str = "client", cluster: Any = None) -> bytes:
    message = Hello(magic, protocol, role, "stranger", cluster, 0, release=__version__)
    return frame(encode(call(Op.HELLO, message, request_id=0)))


def is_sentence(message: str) -> bool:
    return message[:1].isupper() and message.endswith(".") and "Error(" not in message and "Traceback" not in message
