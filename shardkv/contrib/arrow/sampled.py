"""The JSON values from which a type is inferred. A later value must be of the same kind. Pure."""

import re
from typing import Annotated, Any, Literal

import msgspec
import pyarrow as pa

EXACT_IN_FLOAT = 2**53
NOT_FINITE = ("NaN", "Infinity", "-Infinity")
_DAY = r"\d{4}-\d\d-\d\d"
_CLOCK = r"\d\d:\d\d:\d\d(\.\d+)?"
TIMES = {
    _DAY: [pa.date32()],
    f"{_DAY}[T ]{_CLOCK}": [pa.timestamp("us"), pa.timestamp("ns")],
    rf"{_DAY}[T ]{_CLOCK}(Z|[+-]\d\d(:\d\d)?)": [pa.timestamp("us", "UTC"), pa.timestamp("ns", "UTC")],
    _CLOCK: [pa.time64("us"), pa.time64("ns")],
    r"-?P(\d+D|(\d+D)?T[\d.]+S)": [pa.duration("us"), pa.duration("ns")],
}
"""By the pattern of some texts: the types to try for them."""
_ANY_TIME = rf"{_DAY}[T ]\d\d[\d:.]*"
_LATER_TIMES = (
    _DAY,
    _ANY_TIME,
    rf"{_ANY_TIME}( UTC| ?Z| ?[+-][\d:]+)",
    r"\d+:[\d:.]+",
    r"[-+]?P.+|-?\d+ day.*",
)
"""For each of TIMES: all spellings of that kind. The conversion refuses a text that it cannot read exactly."""
_ANNOTATED: Any = Annotated
_LITERAL: Any = Literal


def sampled_scalar(kind: pa.DataType, nulls: tuple[str, ...]) -> Any:
    """Return what msgspec may decode for an inferred type. `nulls`: the texts that the caller has declared null."""
    for pattern, kinds in zip(_LATER_TIMES, TIMES.values(), strict=True):
        if kind in kinds:
            allowed = "|".join([pattern, *map(re.escape, nulls)])
            return _ANNOTATED[str, msgspec.Meta(pattern=rf"^(?:{allowed})\Z")] | None
    if kind == pa.string():
        return str | None
    if kind == pa.float64():
        integer = _ANNOTATED[int, msgspec.Meta(ge=-EXACT_IN_FLOAT, le=EXACT_IN_FLOAT)]
        return integer | float | _LITERAL[(*NOT_FINITE, *nulls, None)]
    return (bool if kind == pa.bool_() else int) | _LITERAL[(*nulls, None)]
