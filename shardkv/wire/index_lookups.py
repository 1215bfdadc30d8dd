"""The index lookups of a page, called its `targets`: the rows that its values name (`Follow` in messages.py). Pure.

Invariant: a page has targets only if every node that contributed to it has found a guard unchanged.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

from shardkv.wire.messages import Page


def bytes_left_in(page: Page, page_bytes: int) -> int:
    """Return the number of bytes that the rows of a page leave for its targets."""
    return page_bytes - sum(map(len, page.keys)) - sum(map(len, page.values or ()))


def size_of(targets: Sequence[bytes | None] | None) -> int:
    return sum(map(len, filter(None, targets or ())))


def fitted(targets: list[bytes | None], bytes_max: int) -> list[bytes | None]:
    """Return the first targets that fit into `bytes_max`, and None in place of the others."""
    if size_of(targets) <= bytes_max:
        return targets
    count = bisect_right([*accumulate(len(target or b"") for target in targets)], bytes_max)
    return targets[:count] + [None] * (len(targets) - count)


def merged_targets(merged: Page, pages: Sequence[Page], page_bytes: int) -> list[bytes | None] | None:
    """Return the targets for a page whose rows come from the pages of several nodes."""
    by_key: dict[bytes, bytes | None] = {}
    for page in pages:
        if page.targets is None:
            return None
        by_key.update(zip(page.keys, page.targets, strict=False))
    return fitted([*map(by_key.get, merged.keys)], bytes_left_in(merged, page_bytes)) if pages else None
