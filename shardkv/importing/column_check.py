"""Compares --columns with the columns of an input, before its first row is stored.

The files of an import are checked together. A pipe or a DataFrame can be read only once, so its part checks itself.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.importing.rows import FolderColumns, listed
lazy from shardkv.importing.parts import RowRules

TOP_LEVEL_HINT = "Check the spelling. --columns takes only columns of the top level."


class ColumnFindings(NamedTuple):
    """The result for one file or DataFrame."""

    warnings: list[str]
    names: tuple[str, ...]
    """Its first columns, for a message."""
    keeps_any: bool


def check_columns(
    name: str, rows: Iterable[tuple[str, ...]], rules: RowRules, above: FolderColumns, *, is_header: bool
) -> ColumnFindings | None:
    """Return the findings, or None if there are no rows. Raises InvalidArgument for a typo in the fields of a table.

    `rows`: the names in a header or schema, or in each record of JSON. It takes only as many as it needs.
    """
    given = rules.table.fields_named(above) if rules.table else {}
    choice = rules.choice(above)
    findings = None
    for names in rows:
        keeps_any = True
        with suppress(ValueError):  # the reader reports an ambiguous name, with its line
            keeps_any = bool(choice.kept(names) or given)
        if findings is None:
            if rules.table and (typos := rules.table.unknown(choice.missing())):
                raise InvalidArgument(
                    f"--columns has {listed(typos)}, which is neither a column of {name} nor a field of the table.",
                    hint=f"{TOP_LEVEL_HINT} `shardkv table show {rules.table.name}` lists the fields.",
                )
            findings = ColumnFindings(choice.warnings(["--columns"]) if is_header else [], names[:9], keeps_any)
        if keeps_any:
            return findings._replace(keeps_any=True)
    return findings


def nothing_left_error(name: str, findings: ColumnFindings, rules: RowRules) -> InvalidArgument:
    return InvalidArgument(
        f"--columns {listed(rules.options.columns)} leaves nothing of {name}, which has {listed(findings.names)}.",
        hint=TOP_LEVEL_HINT,
    )
