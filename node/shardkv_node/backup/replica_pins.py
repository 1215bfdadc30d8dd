"""What a backup needs of replication to read a follower. shardkv/backup/followers.py says why it does that."""

from collections.abc import Callable, Iterable, Mapping

from shardkv.errors import ShardUnavailable
from shardkv.wire.backup import DUMP, ListedTables
from shardkv_node.replication.log.chain import Chain
from shardkv_node.replication.log.records import Position
from shardkv_node.replication.replication import Replication
from shardkv_node.runtime.node_context import NodeContext


class BackupReplicas:
    """The replicas of one node."""

    def __init__(self, context: NodeContext, replication: Replication) -> None:
        self._context = context
        self._replication = replication

    def _chain_of(self, shard: int) -> Chain | None:
        """Return the chain of a replica that is in sync, and not known to be damaged."""
        replica = self._replication.core.node.replicas.get(shard)
        if replica is None or not replica.in_sync or replica.lost or replica.damaged or replica.shift_ms:
            return None
        return None if self._context.store.health.poisoned else replica.chain

    def list_tables(self, shards: Iterable[int]) -> ListedTables:
        store, tables = self._context.store, {}
        for shard in shards:
            chain = self._chain_of(shard)
            if chain is not None and chain.tablet in store.catalog.tablets:
                levels = store.catalog.levels_of(chain.tablet)
                tables[shard] = {meta.file_name: meta.size for level in levels for meta in level}
                tables[shard][DUMP] = store.tablets.size(chain.tablet).memtable_bytes
        return ListedTables(store.store_id.hex(), tables)

    def position_of(self, tablet: int) -> tuple[int, int]:
        """Return the position up to which the engine has a tablet. Raises ShardUnavailable."""
        chain = self._replication.storage.chains.get(tablet)
        if chain is None:
            raise ShardUnavailable("A shard has lost its followers during the write barrier.")
        return chain.applied.epoch, chain.applied.version

    async def pin_at[T](self, positions: Mapping[int, Position], pin: Callable[[dict[int, int]], T]) -> T:
        """Apply the shards up to these committed positions, and call `pin` with the tablet of each.

        A replica may be further by then. Under a barrier, later batches have only hidden rows. Raises ShardUnavailable.
        """
        pending = {
            chain: position
            for shard, position in positions.items()
            if (chain := self._chain_of(shard)) is not None and chain.count_through(position)
        }
        if pending:
            await self._replication.apply_through(pending)

        def pin_applied() -> T:
            tablets = {}
            for shard, position in positions.items():
                chain = self._chain_of(shard)
                if (
                    chain is None
                    or not chain.has_applied(position)
                    or chain.tablet not in self._context.store.catalog.tablets
                ):
                    raise ShardUnavailable(f"Node {self._context.me().name} has no current copy of shard {shard}.")
                tablets[shard] = chain.tablet
            return pin(tablets)

        return await self._context.between_groups(pin_applied)
