"""A node program with one bug planted, to see that the checks of a storm find it:

python -m tests.worlds.buggy_node <bug> run ...

reads-while-fenced   the source continues to answer gets from a shard that it has fenced
drops-a-batch        the target does not apply the first rows that it gets from the log
no-records           the target takes no records of write ids
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import msgspec

from shardkv_node.__main__ import node
from shardkv_node.engine.rows.columns import Columns
from shardkv_node.engine.transfer.incoming import Incoming
from shardkv_node.engine.transfer.memtable_dump import DumpSlice
from shardkv_node.engine.transfer.staging import StagingImport
from shardkv_node.ownership import Ownership, ServingPeriod
from shardkv_node.replication.log.storage import Storage
from shardkv_node.service import NodeService
from shardkv_node.shard_changes.reconciler import Reconciler


def reads_while_fenced() -> None:
    fence = Ownership.fence
    was_served: dict[int, ServingPeriod] = {}

    def remembering(self: Ownership, shard: int, epoch: int) -> None:
        if shard in self._served:
            was_served[shard] = self._served[shard]
        fence(self, shard, epoch)

    read = NodeService._read

    def as_if_served(self: NodeService, *arguments: Any) -> None:
        ownership = self._ownership
        served, tablets = ownership._served, ownership.tablets
        fenced = {
            shard: was_served[shard]
            for shard, (_, _, detail) in ownership._refused.items()
            if "epoch" in detail and shard in was_served
        }
        ownership._served = {**served, **fenced}
        routes = {period.route: period.tablet for period in fenced.values()}
        ownership.tablets = {**tablets, **routes}
        try:
            read(self, *arguments)
        finally:
            ownership._served, ownership.tablets = served, tablets

    carry_out = Reconciler._carry_out

    async def slowly(self, *arguments):
        """No bug by itself: the source is slow to act on its commit, so the target serves first."""
        if self.fenced:
            await asyncio.sleep(0.5)
        await carry_out(self, *arguments)

    Reconciler._carry_out = slowly
    Ownership.fence = remembering  # type: ignore[method-assign]
    NodeService._read = as_if_served  # type: ignore[method-assign]


def drops_a_batch() -> None:
    local_numbers, started = Storage._local_numbers, set()

    def leaving_out(self, batches):
        later = [(chain, link) for chain, link in batches if chain in started]
        started.update(chain for chain, _ in batches)
        return local_numbers(self, later)

    Storage._local_numbers = leaving_out


def no_records() -> None:
    begin, add_slice = Incoming.begin_staging, StagingImport.add_slice

    def without_tables(self: Incoming, directory: str, manifest: Any, **options: Any) -> StagingImport:
        return begin(self, directory, msgspec.structs.replace(manifest, records=[]), **options)

    def without_slices(self: StagingImport, found: DumpSlice) -> None:
        if found.records:
            found = DumpSlice(found.index, found.records, Columns([], b"", [], [], []))
        add_slice(self, found)

    Incoming.begin_staging, StagingImport.add_slice = without_tables, without_slices
    Storage._local_numbers = lambda self, batches: {link.tablet: chain.tablet for chain, link in batches}


BUGS = {"reads-while-fenced": reads_while_fenced, "drops-a-batch": drops_a_batch, "no-records": no_records}

if __name__ == "__main__":
    BUGS[sys.argv.pop(1)]()
    node(prog_name="buggy node")
