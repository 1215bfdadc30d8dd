"""Tells a program why its transaction was slow: `AttemptReport`, and the log of conflicts."""

import inspect
import logging
from collections.abc import Callable
from typing import Literal

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.public import public

LOGGED_KEY_BYTES = 200

log = logging.getLogger("shardkv.transactions")


@public("shardkv")
class AttemptReport(msgspec.Struct, frozen=True):
    """One attempt of a transaction, as `on_attempt` gets it."""

    number: int
    """The first attempt has the number 1."""
    outcome: Literal["success", "conflict", "error"]
    """A success has committed, only read, or called `abort`. An error is any exception other than a conflict."""
    seconds: float
    """The time of the function and its commit."""
    waited_s: float
    """The time before that, in which it reserved its keys and waited for its turn."""
    key: bytes | None
    """The key that has conflicted. None without a conflict, or if that names no key, as after a restore."""


OnAttempt = Callable[[AttemptReport], object]


def check_on_attempt(on_attempt: OnAttempt | None) -> OnAttempt | None:
    """Raises InvalidArgument."""
    if on_attempt is not None and (not callable(on_attempt) or inspect.iscoroutinefunction(on_attempt)):
        raise InvalidArgument(
            f"on_attempt must be a function without `async`, got {on_attempt!r:.60}.",
            hint="To collect the attempts in a list, pass its `append`.",
        )
    return on_attempt


def report_attempt(report: AttemptReport, on_attempt: OnAttempt | None) -> None:
    """Log a conflict, and pass any attempt to the program."""
    if report.outcome == "conflict":
        key = report.key and report.key[:LOGGED_KEY_BYTES]
        message = "transaction_conflict attempt=%d key=%r seconds=%.4f waited_s=%.4f"
        log.debug(message, report.number, key, report.seconds, report.waited_s)
    if on_attempt is not None:
        try:
            on_attempt(report)
        except Exception:  # if it passed, the caller would take a committed transaction for a failed one
            log.exception("on_attempt_failed attempt=%d", report.number)
