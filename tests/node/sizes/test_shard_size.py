"""The count of a shard, while a write is in flight."""

from unittest.mock import Mock

from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.sizes.recency import LastReads
from shardkv_node.sizes.shard import ABSENT, ShardSize, row_of


def test_rows_that_are_counted_in_flight_join_the_sample():
    """Otherwise only later rows decide what is old, and keys that were just read are evicted."""
    context = Mock()
    context.store.time_ms.return_value = 1000
    context.store.scan_page.return_value = ScanPage([], [], None, versions=[], expiries=[])
    context.store.groups.last_version = 7
    context.committer.in_flight_for.return_value = [Mock(tablets=[1])]
    size = ShardSize(context, Mock(tablet=1))
    size.write({b"written": row_of(b"written", bytes(93), 0), b"deleted": ABSENT})
    size.count_step()
    assert size.live.total == 100
    assert size.sample.oldest(LastReads(), 1000) == (7, 1)
