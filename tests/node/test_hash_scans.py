"""A node reports the time of scans that read several shards of a hash keyspace, and of no others."""

from itertools import count

from shardkv.wire.messages import Op, ScanRequest
from shardkv.wire.scan_many import ScanMany
from shardkv_node.reads import hash_scans
from shardkv_node.shard_changes import shard_reporter
from tests.node.world import call, error_of, serving


async def test_only_scans_of_several_shards_count_and_their_share_fades(tmp_path, monkeypatch):
    async def share_after(op, request):
        assert error_of(await world.ask(call(op, request))) is None
        reporter.hash_scans.measure(shard_reporter.MEAN_S)
        return reporter.report().hash_scans

    def many(places):
        return ScanMany([(b"a", b"b", 1)], reverse=False, keys_only=False, page_bytes=99, shards=shards, places=places)

    monkeypatch.setattr(hash_scans, "thread_time", count(0, shard_reporter.MEAN_S / 2).__next__)
    monkeypatch.setattr(shard_reporter.ShardReporter, "_measure_busy", lambda _: None)
    async with serving(tmp_path) as world:
        reporter, shards = world.node._reporter, [(1, 1), (2, 1)]
        assert await share_after(Op.SCAN, ScanRequest(b"", None, False, False, 10, 99, shards)) == {"default": 0.5}
        assert await share_after(Op.SCAN, ScanRequest(b"", None, False, False, 10, 99, shards[:1])) == {}
        assert await share_after(Op.SCAN_MANY, many([None])) == {"default": 0.5}
        assert await share_after(Op.SCAN_MANY, many([1])) == {}
