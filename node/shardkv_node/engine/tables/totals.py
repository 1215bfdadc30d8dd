"""The number and size of table files, kept up to date so that a report does not have to visit every table."""

from collections import Counter
from collections.abc import Iterable

from shardkv_node.engine.tables.meta import TableMeta


class FileTotals:
    """Totals of a set of tables. A file counts once, however many tablets or clips use it."""

    __slots__ = ("_uses", "size_bytes")

    def __init__(self) -> None:
        self.size_bytes = 0
        self._uses: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._uses)

    def replace(self, old: Iterable[TableMeta], new: Iterable[TableMeta]) -> None:
        """Remove the `old` tables, which were added earlier, and add the `new` ones."""
        uses = self._uses
        for meta in new:
            if meta.file_name not in uses:
                self.size_bytes += meta.size
            uses[meta.file_name] += 1
        for meta in old:
            uses[meta.file_name] -= 1
            if not uses[meta.file_name]:
                del uses[meta.file_name]
                self.size_bytes -= meta.size
