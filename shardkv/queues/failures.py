"""The error text of a dead letter. Pure."""

from collections.abc import Iterator
from itertools import islice
lazy import traceback

from shardkv.errors import InvalidArgument

ERROR_LENGTH_MAX = 4000
"""The longest error text, given as a string or made of one exception."""
CHAIN_LENGTH_MAX = 20_000
EXCEPTIONS_MAX = 100


def to_error_text(error: BaseException | str) -> str:
    """Return the text for an error. Raises InvalidArgument.

    An exception has its message first, then the end of its traceback. Its members, if it is a group, and its causes
    follow in the same form. They share the length equally, so that a long traceback cannot hide the root cause.
    """
    if isinstance(error, str):
        return _storable(error)[:ERROR_LENGTH_MAX]
    if not isinstance(error, BaseException):
        raise InvalidArgument(f"The error of a job must be an exception or a string, not {type(error).__name__}.")
    chain = list(islice(_chain_of(error), EXCEPTIONS_MAX + 1))
    length_max = min(ERROR_LENGTH_MAX, CHAIN_LENGTH_MAX // len(chain))
    parts = [_describe(label, each, length_max) for label, each in chain[:EXCEPTIONS_MAX]]
    if len(chain) > EXCEPTIONS_MAX:
        parts.append("More exceptions are left out.")
    return "\n".join(parts)


def _chain_of(error: BaseException) -> Iterator[tuple[str, BaseException]]:
    """Yield each exception that Python's traceback would show, the outermost first, with its relation."""
    pending = [("", error)]
    seen = set()
    while pending:
        label, error = pending.pop()
        if id(error) in seen:  # a chain can be a cycle
            continue
        seen.add(id(error))
        yield label, error
        if error.__cause__ is not None:
            pending.append(("Caused by ", error.__cause__))
        elif error.__context__ is not None and not error.__suppress_context__:
            pending.append(("While handling ", error.__context__))
        if isinstance(error, BaseExceptionGroup):
            count = len(error.exceptions)
            members = enumerate(error.exceptions[: EXCEPTIONS_MAX + 1], 1)
            pending += reversed([(f"Member {number} of {count}: ", member) for number, member in members])


def _describe(label: str, error: BaseException, length_max: int) -> str:
    summary = _storable(label + "".join(traceback.format_exception_only(error)))[: length_max // 2].rstrip()
    frames = _storable("".join(traceback.format_tb(error.__traceback__)))
    return f"{summary}\n{frames[-(length_max // 2) + 2 :]}".rstrip()


def _storable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
