"""Writes with a chosen write id, which no client would use, so that they can be repeated years later."""

import time
from typing import Any

import msgspec

from shardkv.client.blocking.connection import BlockingConnection
from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.address import parse_address
from shardkv.wire.frames import WANT_EXISTED, WANT_VERSIONS, Refused, Write, Written
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Kind

TIMEOUT_S = 10.0


class IdentifiedWrite(msgspec.Struct, frozen=True):
    """One operation on one key, as `expected.json` has it."""

    keyspace: str
    session: str
    """16 characters."""
    number: int
    kind: str
    """Name of a `Kind`."""
    key: str
    value: str = ""
    if_absent: bool = False


def send(address: str, write: IdentifiedWrite, *, again: bool) -> dict[str, Any]:
    """Send the write to a router once. Returns its outcome: the reply's fields, or the code of the error.

    `again`: mark it as one that may have been sent before.
    """
    request = Write(
        id=0,
        clock=0,
        ctx=0,
        deadline_ms=None,
        sessions=write.session.encode("latin-1"),
        numbers=write.number,
        kinds=int(Kind[write.kind]),
        keys=[write.key.encode("latin-1")],
        values=[write.value.encode("latin-1")],
        want=WANT_VERSIONS | WANT_EXISTED,
        again=again,
        expected=[0] if write.if_absent else None,
    )
    deadline = time.monotonic() + TIMEOUT_S
    connection = BlockingConnection.open(
        parse_address(address),
        me=Identity("client", "golden"),
        keyspace=write.keyspace,
        limits=DEFAULT_LIMITS,
        deadline=deadline,
    )
    try:
        outcome = connection.request(request, deadline)
    finally:
        connection.close()
    if isinstance(outcome, Refused):
        return {"error": outcome.code}
    assert isinstance(outcome, Written), outcome
    if outcome.problems:
        return {"error": outcome.problems[0].code}
    return {
        "results": list(outcome.existed or b""),
        "version": outcome.versions,
        "number": outcome.sums[0] if outcome.sums else None,
    }
