"""`starts`, `routes`, `owners`: the `later_starts`, `routes` and `owners` of a `KeyspaceView`."""

from collections.abc import Sequence
from typing import Any

source_crc32: int

def routes_of(keys: Sequence[bytes], starts: list[Any], routes: list[int]) -> list[int]: ...
def by_owner(
    keys: Sequence[bytes], starts: list[Any], routes: list[int], owners: list[int]
) -> tuple[list[int], dict[int, tuple[Sequence[int], list[int]]]]: ...
def are_within(keys: Sequence[bytes], start: int, stop: int | None) -> bool: ...
