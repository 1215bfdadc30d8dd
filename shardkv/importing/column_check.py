"""Compares --columns and --ignore with the columns of an input, before its first row is stored.

Invariant: each of their names is a column of at least one row. The search reads only until it has found them all.
"""

from collections.abc import Sequence
from contextlib import closing
from functools import partial
from itertools import batched

from shardkv.errors import InvalidArgument
from shardkv.importing.rows import folded, listed
from shardkv.importing.tasks import TaskMap, run_tasks
lazy from shardkv.importing.parts import InputPart, RowRules

FILES_AT_ONCE = 32
"""Workers search this many files together, if the first one lacks a name."""


def check_columns(parts: Sequence[InputPart], rules: RowRules, task_map: TaskMap | None) -> None:
    """Raise InvalidArgument for a name that no part has. An input without rows has nothing to compare."""
    columns = [name for name in rules.options.columns if name.strip()] or rules.options.columns
    if columns and {*map(folded, columns)} <= {*map(folded, rules.options.ignore)}:
        raise InvalidArgument("--ignore leaves nothing of --columns.", hint="Pass only one of them.")
    missing = frozenset((*columns, *rules.options.ignore))
    files = list({part.name: part for part in parts}.values())
    example = ""
    for group in [files[:1], *batched(files[1:], FILES_AT_ONCE if task_map else 1, strict=False)]:
        if not missing:
            return
        for number, (own, names) in run_tasks(task_map, partial(_search, rules, missing), group):
            missing &= own
            if names and not example:
                example = f"{group[number].name} has {listed(names)}"
    for option, given in (("--columns", columns), ("--ignore", rules.options.ignore)):
        if example and (names := tuple(name for name in given if name in missing)):
            raise InvalidArgument(
                f"No row has the column {listed(names)} of {option}. {example}.",
                hint=f"Correct the name, or omit it. {option} takes only columns of the top level.",
            )


def _search(rules: RowRules, missing: frozenset[str], part: InputPart) -> tuple[frozenset[str], tuple[str, ...]]:
    """Return the names that this part lacks too, and its first columns."""
    choice = rules.choice(part.columns_above)
    first: tuple[str, ...] = ()
    with closing(part.column_names(rules)) as layouts:
        for names in layouts:
            first = first or names[:9]
            if not (missing := missing - choice.matched(names)):
                break
    return missing, first
