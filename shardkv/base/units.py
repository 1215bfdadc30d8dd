"""Numbers as users write them: sizes, durations, TTLs, and the integers of `incr`; keys and tables as text. Pure.

A size is a string such as "64M", "1.5 GiB" or "500MB". A TTL is in seconds, with `math.inf` for "never", in the API; in
milliseconds, with 0 for "never", on the wire and on disk. The value of an `incr` is a signed 64-bit integer in decimal
ASCII text. Each has exactly one representation ("0", "-7", "42"; no +, spaces or leading zeros), so `incr` and
`str(number)` produce the same bytes.
"""

import math
import re
import shlex
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, cast
lazy from decimal import Decimal

from shardkv.errors import InvalidArgument

LEAST, MOST = -(1 << 63), (1 << 63) - 1
"""Smallest and largest signed 64-bit integer."""

TTL_MS_MAX = 1 << 52
"""Maximum TTL: 140,000 years. Its sum with the current time is far below 64 bits."""

DEFAULT_TIMEOUT_S = 5.0
TIMEOUT_S_MAX = 7 * 24 * 3600.0

Ttl = float | timedelta
"""A TTL as programs pass it. A number is in seconds."""
Ttls = Ttl | Sequence[Ttl]
"""One TTL for all keys, or a list with one for each."""

_DURATION_LENGTH_MAX = 100
_UNITS_S = {
    "ms": 0.001,
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86_400),
}
_AMOUNT = re.compile(r"(\d+(?:\.\d+)?) ?([a-z]+) ?", re.ASCII)
_TYPE_OF_DTYPE_KIND = {"i": int, "u": int, "f": float, "b": bool}
"""Not `numbers.Integral`: a timedelta64 is one too, and its unit would be lost."""
_TEXT = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def plain_number[T](value: T) -> T:
    """Return a number of numpy as the int, float or bool that it equals, and any other value as it is."""
    dtype = getattr(value, "dtype", None)
    if dtype is None or getattr(value, "ndim", None) != 0:
        return value
    convert = _TYPE_OF_DTYPE_KIND.get(getattr(dtype, "kind", ""))
    return value if convert is None else cast(T, convert(value))


def encode_number(value: Any) -> Any:
    """Let an encoder take the numbers of numpy, as its hook for unknown types. Raises TypeError for the others."""
    if (number := plain_number(value)) is value:
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return number


def parse_number(text: bytes) -> int | None:
    """Parse an integer. Returns None if `text` is not a valid one."""
    if _TEXT.fullmatch(text) is None:
        return None
    number = int(text)
    return number if in_range(number) else None


def format_number(number: int) -> bytes:
    """Format an integer."""
    return b"%d" % number


def in_range(number: int) -> bool:
    """Return whether `number` fits in a signed 64-bit integer."""
    return LEAST <= number <= MOST


def to_ttl_ms(ttl: Ttl | None) -> int:
    """Convert the TTL of a write to milliseconds. None: the key never expires. Raises InvalidArgument."""
    return 0 if ttl is None else seconds_to_ms(ttl)


def to_seconds(ttl: Ttl) -> float:
    """Return a TTL in seconds."""
    return ttl.total_seconds() if isinstance(ttl, timedelta) else plain_number(ttl)


def seconds_to_ms(ttl: Ttl) -> int:
    """Convert seconds to milliseconds, at least 1; `math.inf` becomes 0. Raises InvalidArgument."""
    ttl = to_seconds(ttl)
    if isinstance(ttl, int | float) and not isinstance(ttl, bool):
        if ttl == math.inf:
            return 0
        if 0 < ttl <= TTL_MS_MAX / 1000:
            return max(1, min(round(ttl * 1000), TTL_MS_MAX))
    raise InvalidArgument(
        f"A TTL is a number of seconds greater than 0 and at most {TTL_MS_MAX // 1000}, not {ttl!r}.",
        hint="A key without a TTL never expires.",
    )


def to_wait_s(wait: Ttl | None, name: str = "wait") -> float:
    """Check how long a call waits. Raises InvalidArgument."""
    seconds = math.inf if wait is None else to_seconds(wait)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds >= 0:
        raise InvalidArgument(f"`{name}` must be a number of seconds >= 0, got {wait!r}.")
    return seconds


def to_timeout_s(timeout: float | None, default: float) -> float:
    """Return the timeout of a call in seconds; None: `default`. Raises InvalidArgument."""
    if timeout is None:
        return default
    timeout = plain_number(timeout)
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not 0 < timeout <= TIMEOUT_S_MAX:
        raise InvalidArgument(
            f"A timeout must be greater than 0 and at most {TIMEOUT_S_MAX:g} seconds, got {timeout!r}."
        )
    return float(timeout)


def ms_to_seconds(ttl_ms: int) -> float:
    """Convert the remaining TTL of a key to seconds; 0 becomes `math.inf`."""
    return ttl_ms / 1000 if ttl_ms else math.inf


def read_seconds(text: str) -> float | None:
    """Return the seconds of a duration with units, such as 1h30m; None: it is none."""
    amounts = _AMOUNT.findall(text[:_DURATION_LENGTH_MAX])
    if not amounts or _AMOUNT.sub("", text[:_DURATION_LENGTH_MAX]) or len(text) > _DURATION_LENGTH_MAX:
        return None
    is_known = all(unit in _UNITS_S for _, unit in amounts)
    return sum(float(number) * _UNITS_S[unit] for number, unit in amounts) if is_known else None


def parse_seconds(text: str) -> float:
    """Return the seconds of "90", "0.5", "10m" or "1h30m". Raises ValueError with a sentence."""
    try:
        return float(text) if (found := read_seconds(text.strip())) is None else found
    except ValueError:
        hint = "Write a number of seconds, or a duration such as 10m, 1h30m or 2d."
        raise ValueError(f"{text!r:.60} is not a time. {hint}") from None


def parse_size(text: str) -> int:
    """Return the bytes of "4096", "64M", "64MiB" (both 64 * 1024 * 1024, as in most Unix tools) or "64MB" (64 million).

    Raises ValueError with a sentence.
    """
    found = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) ?([KMGT]?)(i?B)?", text.strip(), re.IGNORECASE | re.ASCII)
    if found is None:
        raise ValueError(f"{text!r} is not a size. Write a number of bytes, or for example 64M or 1.5G.")
    base = 1000 if (found[3] or "").upper() == "B" else 1024
    return int(Decimal(found[1]) * base ** " KMGT".index(found[2].upper() or " "))


def size_text(size: int | float | None) -> str:
    """Format a number of bytes, in decimal units."""
    if size is None:
        return "-"
    for unit, factor in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size >= factor:
            return f"{size / factor:.1f} {unit}"
    return f"{size:.0f} B"


def time_text(seconds: float | None) -> str:
    """Format a duration."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return "less than 1 s"
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def rate_text(per_second: float) -> str:
    """Format a number per second, without its unit."""
    return f"{per_second:,.1f}" if 0 < per_second < 10 else f"{per_second:,.0f}"


def counted(number: int, what: str) -> str:
    """Return a number with its noun: "1 row", "20,000 rows"."""
    return f"{number:,} {what}" if number == 1 else f"{number:,} {what}s"


def shortened(bound: str) -> str:
    """Shorten the text of a shard's bound for display. Both ends stay, since neighbors may differ at either."""
    return bound if len(bound) <= 48 else f"{bound[:27]}...{bound[-18:]}"


def table(header: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    """Format a table: aligned columns, indented by two spaces."""
    widths = [max(len(cell) for cell in column) for column in zip(header, *rows, strict=True)]
    return "\n".join(
        "  " + "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in [header, *rows]
    )


_ESCAPE = re.compile(r"\\(?:[\\nrt]|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})")


def printable(key: bytes) -> str:
    r"""Return a key or name as text on one line, from which `unescaped` restores it.

    `\xff` is a byte. `\n`, `\r`, `\t`, `\u0085` and `\U000e0001` are characters in UTF-8. If the key needs an escape,
    or contains the text of one, its backslashes are doubled. So no two keys look alike, and `App\Models` is unchanged.
    """
    text = key.decode(errors="surrogateescape")
    if text.isprintable() and not has_escape(text):
        return text
    return printable_value(key.replace(b"\\", b"\\\\"))


def printable_value(value: bytes) -> str:
    """Return a value as text on one line. Its backslashes stay single, so that JSON remains JSON."""
    text = value.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    # `repr` escapes all that is unprintable. So NUL is free to stand for the backslashes that were there before.
    text = repr(text)[1:-1].replace("\\\\", "\0").replace("\\'", "'")
    for digit in "89a":  # characters, which must not look like bytes
        text = text.replace(f"\\x{digit}", f"\\u00{digit}")
    return text.replace("\0", "\\")


def has_escape(text: str) -> bool:
    """Whether a text contains something that looks like an escape of `printable`."""
    return "\\" in text and _ESCAPE.search(text) is not None


def unescaped(text: str) -> bytes:
    """Return the key that `printable` prints as this text. Raises ValueError with a sentence."""
    if not has_escape(text):
        return text.encode(errors="surrogateescape")
    key = bytearray()
    for literal, escape in zip(_ESCAPE.split(text), [*_ESCAPE.findall(text), ""], strict=True):
        if "\\" in literal:
            shown = literal[literal.index("\\") :][:10]
            raise ValueError(f"The backslash of {shown} starts no escape. Write \\\\ for a backslash.")
        key += literal.encode(errors="surrogateescape")
        try:
            key += escape.encode().decode("unicode_escape").encode("latin-1" if escape[1:2] == "x" else "utf-8")
        except UnicodeError:
            raise ValueError(f"{escape} is not a character. Write a byte as in \\xff.") from None
    return bytes(key)


def key_option(option: str, key: bytes) -> str:
    """Return the words that pass a key to an option of a command, quoted for a shell."""
    text = printable(key)
    return f"{option} {shlex.quote(text)}{' --escaped' * has_escape(text)}"
