"""What kind of work a request is. Pure."""

from __future__ import annotations

from typing import Literal, get_args

from shardkv.wire.frames import Read, Request, Write
from shardkv.wire.messages import Op
from shardkv.wire.transactions import is_commit

Work = Literal["reads", "writes", "commits", "scans"]
WORKS: tuple[Work, ...] = get_args(Work)

_CALLS: dict[int, Work] = {
    **dict.fromkeys((Op.SCAN, Op.SCAN_MANY, Op.COUNT, Op.DELETE_RANGE, Op.IN_SNAPSHOT, Op.READ_CUT), "scans"),
    **dict.fromkeys((Op.CLAIM, Op.LOCK_TURN, Op.OPEN_SNAPSHOT, Op.DIVIDE), "reads"),
}


def work_of(request: Request) -> Work | None:
    """Return the line in which a request waits on a server that is behind. None: it goes first."""
    if type(request) is Read:
        return "reads"
    if type(request) is Write:
        return "commits" if is_commit(request) else "writes"
    return _CALLS.get(request.op)
