"""Decides which binary columns fill a table's text fields as UTF-8, and which as base64.

A nested column has the name `column.field`; the two sides of a map are `column.key` and `column.value`.

Invariant: one import stores all values of a column in the same way, whichever file or worker has them.
"""

from collections.abc import Sequence

from shardkv.errors import InvalidArgument
from shardkv.importing.parts import InputPart, RowRules
from shardkv.importing.rows import folded, listed, quoted

SAMPLE_ROWS = 1_000
"""The rows at the start of each file that decide."""


def agree_on_binary_columns(parts: Sequence[InputPart], rules: RowRules) -> None:
    """Combine the samples of all parts with --base64, and give each part the result. Raises InvalidArgument."""
    is_text: dict[str, bool] = {}
    for part in parts:
        for name, is_text_here in part.binary_columns.items():
            is_text[name] = is_text.get(name, True) and is_text_here
    for given in rules.table.cells.base64 if rules.table and parts else ():
        names = [name for name in is_text if f"{name}.".startswith(f"{folded(given)}.")]
        if not names:
            raise InvalidArgument(
                f"--base64 has {quoted(given)}, which is not a binary column of the input.",
                hint=f"Use one of {listed(is_text)}." if is_text else "Omit it.",
            )
        is_text |= dict.fromkeys([folded(given), *names], False)
    for part in parts:
        part.binary_columns = is_text
