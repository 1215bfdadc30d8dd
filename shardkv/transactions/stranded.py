"""Recognizes a loop of attempts in a generator that may yield only once, as a dependency of FastAPI does.

After a conflict, the loop yields again. `contextlib` then closes the generator, and would raise "generator didn't
stop". Only that closing proves that the block cannot repeat: a generator may well repeat a block without a new yield.
Before Python 3.11.7 and 3.12.1, it is the garbage collector that closes it, so the conflict is only printed.
"""

from __future__ import annotations

import inspect

from shardkv.errors import TransactionConflict
from shardkv.transactions.attempt import Attempt

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def is_stranded(repetition: Attempt, closing: GeneratorExit) -> bool:
    """Return whether a generator is closed because its user cannot run this attempt, rather than stopping early."""
    if repetition.has_ended:
        return False
    if not (repetition.footprint.keys or repetition.footprint.ranges):
        return True
    frame = inspect.currentframe()
    while frame is not None and not frame.f_code.co_flags & _GENERATOR:  # our own calls
        frame = frame.f_back
    while frame is not None and frame.f_code.co_flags & _GENERATOR:
        frame = frame.f_back
    if frame is None or "GeneratorContextManager." not in frame.f_code.co_qualname:
        return False
    return frame.f_locals.get("value") is not closing  # otherwise it only passes on the closing of an outer generator


def not_repeated(conflict: TransactionConflict) -> TransactionConflict:
    """Return the error for the conflict of a block that runs only once."""
    key = conflict.detail.get("key")
    where = f" on the key {key[:40]!r}" if isinstance(key, bytes) else ""
    return TransactionConflict(
        f"The transaction met a conflict{where}, and its block cannot be repeated. Nothing was written.",
        detail={**conflict.detail, "key": key, "attempts": 1},
        hint="Run it again, or pass a function to db.transact, which retries.",
    )
