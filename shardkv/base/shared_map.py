"""`SharedMap`: an immutable map that shares memory with its changed copies.

Invariant: a changed copy, and the differences of two maps, cost about as much as the change, however large the map is.
"""

from collections.abc import Hashable, ItemsView, Iterator, Mapping, ValuesView
from itertools import chain, compress
from operator import is_not
from typing import Any, overload

BLOCK_BITS = 6


_NO_BLOCK: dict[Any, Any] = {}


class SharedMap[K: int | str, V](Mapping[K, V]):
    """An immutable map in blocks of neighboring keys. A changed copy has new blocks for the changed keys only."""

    __slots__ = ("_blocks",)

    def __init__(self, blocks: dict[Hashable, dict[K, V]] | None = None) -> None:
        self._blocks: dict[Hashable, dict[K, V]] = blocks or {}

    def __getitem__(self, key: K) -> V:
        return self._blocks.get(_block_of(key), _NO_BLOCK)[key]

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get[T](self, key: K, /, default: V | T) -> V | T: ...
    def get(self, key: K, /, default: Any = None) -> Any:
        return self._blocks.get(_block_of(key), _NO_BLOCK).get(key, default)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, int | str) and key in self._blocks.get(_block_of(key), _NO_BLOCK)

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(self._blocks.values())

    def __len__(self) -> int:
        return sum(map(len, self._blocks.values()))

    def values(self) -> ValuesView[V]:
        return _Values(self)

    def items(self) -> ItemsView[K, V]:
        return _Items(self)

    def with_changes(self, changes: Mapping[K, V | None]) -> SharedMap[K, V]:
        """Return a copy with these values. None deletes a key."""
        return SharedMap(self._changed_blocks(changes))

    def _changed_blocks(self, changes: Mapping[K, V | None]) -> dict[Hashable, dict[K, V]]:
        blocks, copied = dict(self._blocks), set[Hashable]()
        for key, value in changes.items():
            name = _block_of(key)
            if name not in copied:
                copied.add(name)
                blocks[name] = dict(blocks.get(name, ()))
            if value is None:
                blocks[name].pop(key, None)
            else:
                blocks[name][key] = value
        for name in copied:
            if not blocks[name]:
                del blocks[name]
        return blocks

    def changed_since(self, before: SharedMap[K, V]) -> set[K]:
        """Return the keys that only one of the maps has, or that have another object as their value."""
        changed = set[K]()
        for name in _differences(self._blocks, before._blocks):
            changed.update(_differences(self._blocks.get(name, _NO_BLOCK), before._blocks.get(name, _NO_BLOCK)))
        return changed


def _differences[T](after: dict[T, Any], before: dict[T, Any]) -> Iterator[T]:
    """Return the keys that only one of the dicts has, or that have another object as their value."""
    is_other = map(is_not, after.values(), map(before.get, after), strict=False)
    return chain(compress(after, is_other), before.keys() - after.keys())


class _Values[V](ValuesView[V]):
    _mapping: SharedMap[Any, V]

    def __iter__(self) -> Iterator[V]:
        return chain.from_iterable(block.values() for block in self._mapping._blocks.values())


class _Items[K: int | str, V](ItemsView[K, V]):
    _mapping: SharedMap[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return chain.from_iterable(block.items() for block in self._mapping._blocks.values())


def _block_of(key: int | str) -> Hashable:
    """Return the name of a key's block. Numbers are assigned in order, so a change has few blocks."""
    return key >> BLOCK_BITS if isinstance(key, int) else key[:-2]
