"""`ReservationOrder`: the reservations of one client that clash with each other wait here, and not at a node (O19).

There, they would form chains across many keys, while their timeouts and leases run.

Invariant: a reservation waits only for earlier ones, so no two wait for each other.
"""

import asyncio
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from math import inf

from shardkv.wire.transactions import ClaimRequest


class OrderedClaim:
    """That of one reservation."""

    def __init__(self, claim: ClaimRequest) -> None:
        self.is_exclusive = dict.fromkeys(claim.keys, False) | dict.fromkeys(claim.exclusive, True)
        """For each of its keys."""
        self.ahead: dict[OrderedClaim, None] = {}
        self.moved_at = -inf
        """When it was granted, or else the last one ahead of it."""
        self.may_be_passed = asyncio.Event()

    async def wait(self) -> None:
        """Wait until none is ahead of it."""
        while self.ahead:
            other, _ = self.ahead.popitem()
            await other.may_be_passed.wait()
            self.moved_at = max(self.moved_at, other.moved_at)


class ReservationOrder:
    """Belongs to one event loop."""

    def __init__(self) -> None:
        self.by_key: dict[tuple[Hashable, bytes], dict[OrderedClaim, None]] = {}
        """By class of caller and key: the last exclusive reservation without an answer, and the later shared ones."""

    @contextmanager
    def join(self, caller_class: Hashable, claim: ClaimRequest) -> Iterator[OrderedClaim]:
        """Stand behind the reservations that clash with this one, until the block ends."""
        position = OrderedClaim(claim)
        for key, is_exclusive in position.is_exclusive.items():
            others = self.by_key.setdefault((caller_class, key), {})
            if is_exclusive:
                position.ahead |= others
                others.clear()
            elif (first := next(iter(others), None)) and first.is_exclusive[key]:
                position.ahead[first] = None
            others[position] = None
        try:
            yield position
        finally:
            position.may_be_passed.set()
            for key in position.is_exclusive:
                if position in (others := self.by_key.get((caller_class, key), {})):
                    del others[position]
                    if not others:
                        del self.by_key[caller_class, key]
