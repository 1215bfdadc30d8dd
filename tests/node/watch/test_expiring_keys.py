"""The start of a watch finds the keys with a TTL, and reads no table that has none (W12)."""

from types import SimpleNamespace

from shardkv_node.disk_reads import DiskReads
from shardkv_node.engine.rows.columns import PUT_EXPIRING
from shardkv_node.watch.history_io import HistoryIO
from tests.node.cold_disk import cold_node


async def test_only_tables_with_expiring_rows_are_read(tmp_path):
    async with cold_node(tmp_path, {b"%04d" % number: b"1" for number in range(3000)}) as node:
        history = SimpleNamespace(tablet=node.store.tablets.find(node.tablet))
        io = HistoryIO(node.store, None, None, history, DiskReads(node.store))

        async def found():
            return [key async for keys in io.expiring_keys(b"", None) for key in keys]

        assert await found() == []
        assert not node.disk.cached
        stored = [b"%04d" % number for number in range(0, 2900, 2)]
        node.write(dict.fromkeys(stored, b"2"), PUT_EXPIRING, node.now_ms + 1000)
        await node.flush()
        node.write({b"2999": b"2"}, PUT_EXPIRING, node.now_ms + 1000)
        node.write({stored[0]: b"stays"})
        assert await found() == [*stored[1:], b"2999"]
        assert len({path for path, _, _ in node.disk.cached}) == 1
