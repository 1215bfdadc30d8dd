"""Keys of several parts that stay readable text and sort as their tuples do. Pure. TABLES.md has the grammar.

Invariants: parts of one kind sort as their values do, after None; END is lower than every character that can continue
a part, so a key sorts before the keys that it is a prefix of; no part contains a brace, so none is a {tag} by accident.
This is a stored format: never change what a value is encoded as.
"""

import re
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from itertools import repeat
from operator import add, attrgetter, is_
from typing import Any
from uuid import UUID

import msgspec

from shardkv.base.units import plain_number
from shardkv.errors import InvalidArgument

type KeyPart = str | int | float | Decimal | bytes | UUID | datetime | date | Enum | None

END = "#"
NONE = "!"
DIGITS_MAX = 1000
"""On each side of the decimal point. Every float fits, and "1e999999999" does not fill the memory."""
SHORT_DIGITS_MAX = 25
"""Up to this number of digits, one letter gives the length of an integer."""

KIND_OF_TYPE: dict[type, str] = {
    str: "text",
    bool: "bool",
    int: "number",
    float: "number",
    Decimal: "number",
    datetime: "datetime",
    date: "date",
    UUID: "uuid",
    bytes: "bytes",
}
"""A subclass comes before its base."""

PATTERN_OF_KIND = {
    "text": r"[^\x00-${}]*",
    "bool": "(?:true|false)",
    "number": r"[A-Za-z]\d+(?:\.\d+)?",
    "datetime": r"[\d-]{10}T[\d:.]{15}Z?",
    "date": r"[\d-]{10}",
    "uuid": r"[\da-f-]{36}",
}
"""Regular expressions that match every part of a kind, other than None."""

_NINES = str.maketrans("0123456789", "9876543210")
_ESCAPES = {code: f"%{code:02X}" for code in range(ord("%") + 1)} | {code: f"|{code:02X}" for code in b"{|}"}
"""Each escape sorts where the character that it replaces does."""
_NEEDS_CARE = re.compile(r"[\x00-%{|}\ud800-\udfff]")
_LENGTH_LETTERS = [chr(ord("a") - 1 + length) for length in range(SHORT_DIGITS_MAX + 1)]
_TIME_ENDINGS = {len("2027-01-31T09:00:00") + given: ".000000Z"[given:] for given in range(len(".000000Z"))}
"""By the length of a time in JSON, without its "Z": what its part adds."""
_tzinfo_of = attrgetter("tzinfo")
_ESCAPED = re.compile(r"[%|]([0-9A-F]{2})")


def encode_key(*parts: KeyPart) -> str:
    """Return a key that sorts as the tuple `parts` does: `encode_key("Ann Lee", 10)` is "Ann%20Lee#b10#".

    The key of leading parts is a prefix of exactly the keys that start with those parts. Use one type at each
    position, apart from None, which sorts first; int, float and Decimal can be mixed. An enum sorts by its value.
    A time keeps its microseconds. One with nanoseconds, as a pandas `Timestamp` can have, raises InvalidArgument.

    Raises InvalidArgument for other types, and for NaN and infinities.
    """
    return "".join([encode_part(part) + END for part in parts])


def decode_key(key: str | bytes, *types: type) -> tuple[Any, ...]:
    """Return the parts of a key from `encode_key`, given the type of each: `decode_key(key, str, int)`.

    A datetime with a time zone comes back in UTC. Raises InvalidArgument if the key does not consist of such parts.
    """
    try:
        *texts, rest = (key if isinstance(key, str) else str(key, "utf-8")).split(END)
        parts = tuple(_decode_part(text, wanted) for text, wanted in zip(texts, types, strict=True))
        if not rest and list(map(encode_part, parts)) == texts:
            return parts
    except ValueError, TypeError, ArithmeticError, LookupError, InvalidArgument:
        pass
    names = ", ".join(getattr(wanted, "__name__", repr(wanted)) for wanted in types)
    raise InvalidArgument(
        f"{key!r:.80} is not a key of ({names}).",
        hint="Remove your own prefix from it, and pass the type of each part.",
    )


def kind_of(value_type: type) -> str | None:
    """Return the kind of the parts of this type, or None if it cannot be a part. An enum has that of its values."""
    if issubclass(value_type, Enum):
        kinds = {kind_of(type(member.value)) for member in value_type}
        return kinds.pop() if len(kinds) == 1 else None
    return next((kind for base, kind in KIND_OF_TYPE.items() if issubclass(value_type, base)), None)


def encode_part(value: object, kind: str | None = None) -> str:
    """Return one part, without END. Raises InvalidArgument, also if `kind` is given and the value has another."""
    found = KIND_OF_TYPE.get(type(value))
    if found is None:
        if value is None:
            return NONE
        if isinstance(value, Enum):
            return encode_part(value.value, kind)
        value = plain_number(value)
        found = kind_of(type(value))
    if kind is not None and found != kind:
        raise InvalidArgument(f"Expected a value of the kind {kind}, got the {type(value).__name__} {value!r:.40}.")
    if found is None:
        raise InvalidArgument(
            f"A {type(value).__name__} cannot be a part of a key.",
            hint="Use str, int, float, Decimal, bool, bytes, UUID, date, datetime, an enum or None.",
        )
    return _ENCODERS[found](value)


def encode_column(values: Sequence[Any], kind: str) -> list[str]:
    """Return `encode_part` of each value. The usual columns need no Python call for each."""
    types = {*map(type, values)}
    if kind == "text" and types == {str} and _NEEDS_CARE.search("".join(values)) is None:
        return [*values]
    if kind == "number" and types == {int} and min(values) >= 0 and max(values) < 10**SHORT_DIGITS_MAX:
        digits = [*map(str, values)]
        return [*map(add, map(_LENGTH_LETTERS.__getitem__, map(len, digits)), digits, strict=False)]
    if kind == "date" and types == {date}:
        return [*map(date.isoformat, values)]
    if kind == "datetime" and types == {datetime} and all(map(is_, map(_tzinfo_of, values), repeat(UTC))):
        texts = msgspec.json.encode(values).decode()[len('["') : -len('Z"]')].split('Z","')
        return [*map(add, texts, map(_TIME_ENDINGS.__getitem__, map(len, texts)), strict=False)]
    return [encode_part(value, kind) for value in values]


def _encode_text(text: str) -> str:
    if _NEEDS_CARE.search(text) is None:
        return str.__str__(text)
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{text!r:.40} is not valid text: {error.reason}.") from None
    return text.translate(_ESCAPES)


def _encode_integer(number: int) -> str:
    digits = str(abs(number))
    length = len(digits)
    if number >= 0:
        return (chr(ord("a") - 1 + length) if length <= SHORT_DIGITS_MAX else f"z{length:04}") + digits
    head = chr(ord("Z") + 1 - length) if length <= SHORT_DIGITS_MAX else f"A{length:04}"
    return (head + digits).translate(_NINES)


def _encode_number(number: int | float | Decimal) -> str:
    """Encode the floor of a number, and then what it exceeds the floor by. So -1.25 is -2 and .75."""
    if type(number) is int and number.bit_length() <= 256:
        return _encode_integer(number)
    exact = Decimal(float.__repr__(number)) if isinstance(number, float) else Decimal(number)
    if not exact.is_finite():
        raise InvalidArgument(f"{exact} cannot be a part of a key.", hint="Use a finite number, or None.")
    places = max(0, -int(exact.as_tuple().exponent))
    if places > DIGITS_MAX or exact.adjusted() >= DIGITS_MAX:
        raise InvalidArgument(f"A number in a key has at most {DIGITS_MAX} digits on each side of the point.")
    numerator, denominator = exact.as_integer_ratio()
    floor, fraction = divmod(numerator * 10**places // denominator, 10**places)
    return _encode_integer(floor) + (f".{fraction:0{places}}".rstrip("0") if fraction else "")


def _encode_datetime(moment: datetime) -> str:
    if moment.tzinfo is UTC and type(moment) is datetime:  # several times as fast as `isoformat`
        text = msgspec.json.encode(moment)[1:-2].decode()
        return (text if "." in text else text + ".").ljust(len("2027-01-31T09:00:00.000000"), "0") + "Z"
    if getattr(moment, "nanosecond", 0):  # a Timestamp of pandas
        raise InvalidArgument(
            f"The time {moment} has nanoseconds, which a key cannot hold.",
            hint="Use its integer of nanoseconds instead, or round it to microseconds.",
        )
    if moment.utcoffset() is None:
        return datetime.isoformat(moment, timespec="microseconds")
    try:
        return datetime.isoformat(moment.astimezone(UTC), timespec="microseconds").removesuffix("+00:00") + "Z"
    except OverflowError:
        raise InvalidArgument(f"{moment} is outside the years 1 to 9999 in UTC.") from None


_ENCODERS: dict[str, Callable[[Any], str]] = {
    "text": _encode_text,
    "bool": lambda flag: "true" if flag else "false",
    "number": _encode_number,
    "datetime": _encode_datetime,
    "date": date.isoformat,
    "uuid": UUID.__str__,
    "bytes": bytes.hex,
}


def _decode_number(text: str) -> Decimal:
    whole, _, fraction = text.partition(".")
    digits = whole[5:] if whole[0] in "Az" else whole[1:]
    floor = int(digits) if whole[0] >= "a" else -int(digits.translate(_NINES))
    return Decimal(f"{floor * 10 ** len(fraction) + int(fraction or 0)}e-{len(fraction)}")


_DECODERS: dict[str | None, Callable[[str], Any]] = {
    "text": lambda text: _ESCAPED.sub(lambda escape: chr(int(escape[1], 16)), text),
    "bool": lambda text: text == "true",
    "number": _decode_number,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "uuid": UUID,
    "bytes": bytes.fromhex,
}


def _decode_part(text: str, wanted: Any) -> Any:
    if text == NONE:
        return None
    if issubclass(wanted, Enum):
        return wanted(_decode_part(text, type(next(iter(wanted)).value)))
    kind = kind_of(wanted)
    value = _DECODERS[kind](text)
    return wanted(value) if kind == "number" else value
