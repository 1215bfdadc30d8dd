"""`IndexLookupReader`: reads the rows that an index page points to (its `targets`), which saves a second request.

Invariant: it never waits. It returns a row only if a READ that arrived now would return it at once, from any shard
that the node serves. The gate confirms those shards together with the page's. The client reads whatever is left out.
"""

from collections.abc import Callable, Mapping
from itertools import compress, repeat
from typing import cast

from shardkv.limits import Limits
from shardkv.topology.view import KeyspaceView, Topology
from shardkv.wire.frames import route_of
from shardkv.wire.index_lookups import bytes_left_in, fitted
from shardkv.wire.messages import Follow, Page, ScanRequest
from shardkv_node.engine.store import Store
from shardkv_node.reads.read_confirmation import ReadGate
from shardkv_node.reads.row_reads import PAGE_BYTES_MAX
from shardkv_node.writes.claims.table import ClaimTable


class IndexLookupReader:
    """`served`: the tablet of each route that the node serves. `topology`: returns the newest view."""

    def __init__(
        self,
        store: Store,
        served: Mapping[int, int],
        claims: ClaimTable,
        gate: ReadGate,
        limits: Limits,
        topology: Callable[[], Topology],
    ) -> None:
        self._store = store
        self._served = served
        self._claims = claims
        self._gate = gate
        self._key_bytes_max = limits.key_bytes_max
        self._topology = topology

    def add_targets(self, scan: ScanRequest, page: Page, tablets: list[int]) -> list[int]:
        """Set the `targets` of a page, and return the tablets that the gate must confirm for it.

        `tablets`: those of the scan's shards, which must be served right now.
        """
        follow = scan.follow
        assert follow is not None and scan.shards
        topology = self._topology()
        shard = topology.shards.get(scan.shards[0][0])
        view = None if shard is None else topology.keyspaces.get(shard.keyspace)
        if view is None or route_of(*scan.shards[0]) not in view.routes:  # the name may have another keyspace now
            return tablets
        guarding = self._guarding_tablet(follow, view, tablets) if follow.guards else tablets[0]
        if guarding is None:
            return tablets
        keys = [*map(follow.prefix.__add__, page.values or ())]
        homes = [*map(self._served.get, view.routes_of(keys))] if keys else []
        targets = self._read(keys, homes, bytes_left_in(page, min(scan.page_bytes, PAGE_BYTES_MAX)))
        used = [tablet for tablet in {*tablets, guarding, *homes} if tablet is not None]
        if self._gate.is_too_early(used):
            return tablets
        page.targets = targets
        return used

    def _guarding_tablet(self, follow: Follow, view: KeyspaceView, scanned: list[int]) -> int | None:
        """Read the first guard in the scanned shards, or else in any. Returns its tablet if it has the right value."""
        chosen = None
        for guard in follow.guards:
            tablet = self._served.get(view.routes[view.position(guard)])
            if tablet in scanned:
                chosen = guard, tablet
                break
            if chosen is None and tablet is not None:
                chosen = guard, tablet
        if chosen is None or self._read([chosen[0]], [chosen[1]], len(follow.guard_value)) != [follow.guard_value]:
            return None
        return chosen[1]

    def _read(self, keys: list[bytes], homes: list[int | None], bytes_max: int) -> list[bytes | None]:
        """Return the value of each key, or None. `homes`: the tablet of each; None if it is on another node."""
        if not keys or bytes_max < 0:
            return [None] * len(keys)
        lengths = [*map(len, keys)]
        if None in homes or min(lengths) == 0 or max(lengths) > self._key_bytes_max:
            return self._read_some(keys, homes, bytes_max)
        values = self._store.get_rows(cast(list[int], homes), keys, bytes_max=bytes_max)
        values += repeat(None, len(keys) - len(values))
        # After the read, since a row that a claim keeps alive may pass its time during it (T5, T26).
        if self._claims.queues:
            for place in self._claims.new_wait().locked_rows(homes, keys):
                values[place] = None
        return fitted(values, bytes_max)

    def _read_some(self, keys: list[bytes], homes: list[int | None], bytes_max: int) -> list[bytes | None]:
        """Read the keys like `_read`, if some are elsewhere, or cannot exist."""
        mask = [home is not None and 0 < len(key) <= self._key_bytes_max for key, home in zip(keys, homes, strict=True)]
        found = iter(self._read([*compress(keys, mask)], [*compress(homes, mask)], bytes_max))
        return [next(found) if is_here else None for is_here in mask]
