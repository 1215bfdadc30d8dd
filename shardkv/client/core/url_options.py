"""The options after the `?` of a URL. Those that change the types of results, such as `codec`, belong in the program.

Invariant: no message repeats a part of the URL, except a word that is shaped like an option's name.
See connection_settings.py.
"""

import re
from collections.abc import Callable
from typing import Any
lazy from urllib.parse import unquote

from shardkv.base.this_program import NAME_BYTES_MAX
from shardkv.base.units import TIMEOUT_S_MAX, parse_seconds, to_timeout_s
from shardkv.errors import InvalidArgument


def _text(value: str) -> str:
    if not value:
        raise ValueError
    return value


def to_client_name(name: str) -> str:
    """Raises InvalidArgument."""
    if not isinstance(name, str) or not name.isprintable() or not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise InvalidArgument(f"client_name must be printable text of 1 to {NAME_BYTES_MAX} bytes, got {name!r:.80}.")
    return name


def _timeout(value: str) -> float:
    return to_timeout_s(parse_seconds(value), 0)


def to_queue_timeout_s(seconds: float | None) -> float:
    """Return a client's `queue_timeout` in seconds. Raises InvalidArgument."""
    if seconds is None or (seconds == 0 and seconds is not False):
        return 0.0
    try:
        return to_timeout_s(seconds, 0)
    except InvalidArgument:
        raise InvalidArgument(f"queue_timeout must be from 0 to {TIMEOUT_S_MAX:g} seconds, got {seconds!r}.") from None


def _queue_timeout(value: str) -> float:
    return to_queue_timeout_s(parse_seconds(value))


def _flag(value: str) -> bool:
    return {"true": True, "1": True, "false": False, "0": False}[value.lower()]


def _tracing(value: str) -> bool | str:
    return value if value in ("keys", "values") else _flag(value)


def _count(value: str) -> int:
    if int(value) < 1:
        raise ValueError
    return int(value)


URL_OPTIONS: dict[str, tuple[Callable[[str], object], str]] = {
    "ca_file": (_text, "a path"),
    "cluster_id": (_text, "the id that `shardkv cluster status` prints"),
    "client_name": (to_client_name, f"printable text of 1 to {NAME_BYTES_MAX} bytes"),
    "timeout": (_timeout, "a time greater than 0, such as 2.5, 500ms or 1m"),
    "queue_timeout": (_queue_timeout, "a time, such as 0, 30 or 1m"),
    "direct": (_flag, "true or false"),
    "retry_writes": (_flag, "true or false"),
    "connections_max": (_count, "an integer greater than 0"),
    "tracing": (_tracing, "true, false, keys or values"),
}
"""The parser of each option, and what it accepts."""


def parse_options(query: str) -> dict[str, Any]:
    """Raises InvalidArgument."""
    options: dict[str, Any] = {}
    for pair in re.split(r"&(?=\w+=)", query) if query else ():  # any other & is a part of a path
        name, _, value = pair.partition("=")
        if name not in URL_OPTIONS:
            named = f" {name}" if re.match(r"[a-zA-Z][a-z_-]{0,29}=", pair) else ""
            raise InvalidArgument(
                f"The URL has an unknown option{named}.",
                hint=f"Use {', '.join(URL_OPTIONS)}. Pass any other setting as an argument of the client.",
            )
        if name in options:
            raise InvalidArgument(f"The URL has the option {name} twice.")
        parse, accepted = URL_OPTIONS[name]
        try:
            options[name] = parse(unquote(value, errors="surrogateescape"))
        except ValueError, KeyError, InvalidArgument:
            raise InvalidArgument(f"The option {name} of the URL must be {accepted}.") from None
    return options
