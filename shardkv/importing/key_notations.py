"""Refuses parts that write the same id or instant differently in their keys, such as 2 and 2.0. Pure.

A column has one type throughout a part, so a few rows of each batch stand for it.
"""

import re

from shardkv.errors import InvalidArgument
from shardkv.importing.rows import quoted

SAMPLE_ROWS = 8
_KINDS = {
    "id": re.compile(r"-?\d+(\.0+|(?:\.\d+)?e\+?\d\d)?"),
    "instant": re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:[\d:.]+(?:Z| UTC| ?[+-][\d:]+)?)?"),
    "UUID": re.compile(r"[0-9a-fA-F]{8}-[0-9a-fA-F-]{27}|[\w+/]{22}(==)"),
}
"""The group has what differs between the notations of a kind."""

Notations = dict[tuple[str, str], dict[str, str]]
"""By column and kind: an example of each notation."""


def add_notations(notations: Notations, samples: list[tuple[str, str]]) -> None:
    """`samples`: the name of a column, and the text that it has added to a key."""
    for column, text in samples:
        for kind, pattern in _KINDS.items():
            if found := pattern.fullmatch(text):
                notation = re.sub(r"\d", "0", found[1] or "")
                notations.setdefault((column, kind), {}).setdefault(".0" if "e" in notation else notation, text)


class KeyNotations:
    def __init__(self) -> None:
        self._first: dict[tuple[str, str], tuple[str, dict[str, str]]] = {}

    def check(self, part: str, notations: Notations) -> None:
        """Compare a part with the first one that has the same kind in a column. Raises InvalidArgument."""
        for (column, kind), own in notations.items():
            first, theirs = self._first.setdefault((column, kind), (part, own))
            if first != part and own.keys().isdisjoint(theirs):
                template = f", or write {{{column}:.0f}} in --key" * (kind == "id")
                raise InvalidArgument(
                    f"The column {quoted(column)} has {min(theirs.values())} in {first}, but {min(own.values())} in "
                    f"{part}, so one {kind} could get two keys.",
                    hint=f"Give the column one type everywhere{template}. To keep both forms, import each separately.",
                )
