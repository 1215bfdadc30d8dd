"""Recognizes a loop of attempts in a generator that may yield only once, as a dependency of FastAPI does.

After a conflict, the loop would yield again, and `contextlib` would raise "generator didn't stop". But a generator may
well repeat a block without a new yield, so the conflict is raised only on one of two proofs:

- The block has no way around its `yield`. The next attempt then never starts, and reserves nothing.
- `contextlib` closes the generator.
"""

import dis
import inspect
from functools import lru_cache
from types import CodeType

from shardkv.errors import TransactionConflict
from shardkv.transactions.attempt import Attempt

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_EXITS = ("_GeneratorContextManager.__exit__", "_AsyncGeneratorContextManager.__aexit__")
_RESUME_CAUSE_MASK = 3
_AFTER_YIELD = 1
"""The instruction RESUME says whether it follows a `yield`, or an `await`."""


def would_yield_again() -> bool:
    """Return whether the block that is being entered will yield to a context manager that is already ending."""
    block = inspect.currentframe()
    while block is not None and block.f_globals.get("__name__", "").startswith("shardkv."):
        block = block.f_back
    if block is None or block.f_back is None or block.f_back.f_code.co_qualname not in _EXITS:
        return False
    return _leads_to_yield(block.f_code, block.f_lasti)


@lru_cache(maxsize=64)
def _leads_to_yield(code: CodeType, start: int) -> bool:
    """Return whether the instructions after the offset `start` come to a `yield`, unless they raise an error."""
    furthest = start
    for step in dis.get_instructions(code):
        if step.offset <= start or step.opname == "JUMP_BACKWARD_NO_INTERRUPT":  # that is a part of each `await`
            continue
        if step.opname == "RESUME" and step.argval & _RESUME_CAUSE_MASK == _AFTER_YIELD:
            return furthest < step.offset
        is_jump = step.opcode in dis.hasjrel
        if step.opname.startswith("RETURN_") or (is_jump and step.argval < start):
            return False
        if is_jump:
            furthest = max(furthest, step.argval)
    return False


def is_closed_before_retry(repetition: Attempt, closing: GeneratorExit) -> bool:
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


def is_only_conflict(error: BaseException, conflict: TransactionConflict) -> bool:
    """Return whether an error is this conflict, perhaps as a TaskGroup has wrapped it."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_only_conflict(each, conflict) for each in error.exceptions)
    return error is conflict


def not_repeated(conflict: TransactionConflict) -> TransactionConflict:
    """Return the error for the conflict of a block that runs only once."""
    key = conflict.detail.get("key")
    where = f" on the key {key[:40]!r}" if isinstance(key, bytes) else ""
    return TransactionConflict(
        f"The transaction met a conflict{where}, and its block cannot be repeated. Nothing was written.",
        detail={**conflict.detail, "key": key, "attempts": 1},
        hint="Run it again, or pass a function to db.transact, which retries.",
    )
