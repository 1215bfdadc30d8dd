"""`PaddedColumn`: notices numbers that a key template pads, but that still do not sort by their values. Pure.

A number without padding, as in `user:{id}`, is usually only a name. It gets no warning.
"""

import re
from decimal import Decimal
from itertools import repeat

_PADDED = re.compile(r"(?:.?[<>=^])?[-+ ]?z?#?0*[1-9]\d*[,_]?(?:\.\d+)?[dxXobeEfF]", re.DOTALL)


def is_padded(spec: str) -> bool:
    """Return whether a format gives a number a minimum width."""
    return _PADDED.fullmatch(spec) is not None


class PaddedColumn:
    """The numbers of one column, formatted with `spec`."""

    def __init__(self, spec: str) -> None:
        kind = Decimal if spec[-1] in "eEfF" else int
        samples = [format(kind(number), spec) for number in (0, 2, 9, 10, 16, 100)]
        self._width = len(samples[0])
        self._is_dash_a_sign = "-" not in samples[0]
        fitting = [text for text in samples if len(text) == self._width]
        self._can_sort = fitting == sorted(fitting)
        self._point: int | None = None
        """The position of the decimal point in the first number; -1: it has none."""

    def problem(self, texts: list[str]) -> str | None:
        """Return why one of these formatted numbers may sort out of place, and what to do."""
        if not self._can_sort:
            return "its format does not keep the order. Pad it with zeros, as in :08d or :012.4f"
        if self._is_dash_a_sign and "-" in "".join(texts):
            return "negative numbers sort backward. Add a constant that makes the whole column positive"
        if max(map(len, texts)) > self._width:
            return f"it is wider than its padding of {self._width}. Use a larger width"
        if self._point is None:
            self._point = texts[0].find(".")
        if {*map(str.find, texts, repeat("."))} != {self._point}:
            return "its number of decimals differs from that of earlier rows. Give a precision, as in :012.4f"
        return None
