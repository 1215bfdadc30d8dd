from collections.abc import Mapping, Sequence
from typing import Protocol, TypeVar

source_crc32: int

class Rows(Protocol):
    """A `RowsEntry`."""

    tablets: int | list[int]
    versions: int | bytes
    keys: list[bytes]
    kinds: int | bytes
    expiries: int | bytes
    values: list[bytes]

class Cells(Protocol):
    """A `Memtable`."""

    resident_bytes: int
    @property
    def dicts(self) -> tuple[dict[bytes, bytes], ...]: ...
    @property
    def newest_view(self) -> object | None: ...
    def count_puts(self, new: int, taken: int) -> None: ...

class Written(Protocol):
    """A `Tablet`."""

    last_version: int
    @property
    def active(self) -> Cells: ...
    @property
    def cleared(self) -> object | None: ...

_Rows = TypeVar("_Rows", bound=Rows)

def put_cell(version: int, value: bytes) -> bytes: ...
def put_group(
    number: int, offset: int, hlc: int, synced: int, tablet: int, version: int, key: bytes, value: bytes
) -> bytes: ...
def apply_rows(rows: Rows, tablets: Mapping[int, Written]) -> int: ...
def split_by_tablet(rows: _Rows) -> dict[int, _Rows]: ...
def hashed_parts(tablets: list[int], keys: list[bytes], sizes: Sequence[int]) -> list[tuple[int, int, bytes]]: ...
