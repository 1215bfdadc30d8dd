"""Tells whether the caller is inside a `with` block of a lock, in which it would wait for that lock in vain.

The thread alone does not tell: frameworks enter a block in a thread of a pool, which then serves other requests. So the
block must have been entered in the caller's context, by a function that is still on the caller's stack.
"""

import inspect
import sys
from collections.abc import Callable
from contextvars import ContextVar
from types import FrameType
from weakref import ref

_SUSPENDED_IN_BLOCK = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

_ENTERED: ContextVar[tuple[ref[LockBlock], ...]] = ContextVar("shardkv_lock_blocks", default=())


class LockBlock:
    """A block, for as long as this object lives. Create it in `_enter_block`. `lock`: equal for the same lock."""

    def __init__(self, lock: object, is_held: Callable[[], bool]) -> None:
        self.lock = lock
        self.is_held = is_held
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and _only_enters(frame):
            frame = frame.f_back
        self.frame = frame
        _ENTERED.set((*(block for block in _ENTERED.get() if block()), ref(self)))


def _only_enters(frame: FrameType) -> bool:
    """Return whether a frame belongs to a context manager, so that it is not on the stack during the block."""
    if (
        frame.f_code.co_name in ("__enter__", "__aenter__", "_enter_block")
        or frame.f_globals.get("__name__") == "contextlib"
    ):
        return True
    is_driven = frame.f_back is not None and frame.f_back.f_globals.get("__name__") == "contextlib"
    return is_driven and bool(frame.f_code.co_flags & _SUSPENDED_IN_BLOCK)


def is_inside_block(lock: object) -> bool:
    """Return whether a block around the caller holds a lock."""
    blocks = (block for weak in _ENTERED.get() if (block := weak()))
    frames = [block.frame for block in blocks if block.lock == lock and block.is_held()]
    frame: FrameType | None = sys._getframe(1) if frames else None
    while frame is not None and frame not in frames:
        frame = frame.f_back
    return frame is not None
