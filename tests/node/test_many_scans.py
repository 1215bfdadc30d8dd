"""The steps and the answer of a SCAN_MANY are bounded, whatever its ranges hold."""

from types import SimpleNamespace

import pytest

from shardkv.wire.scan_many import ScanMany
from shardkv_node.engine.rows.source import ScanPage
from shardkv_node.reads.many_scans import PagesBuilder


def steps_of(page, *, shards=1, deadline=None):
    """Return the number of ranges in each step, if each of 1,000 has this page."""
    request = ScanMany([(b"", None, 1)] * 1000, reverse=False, keys_only=False, page_bytes=1 << 30)
    request.places = [None] * 1000
    store = SimpleNamespace(scan_page=lambda *_, **__: page)
    builder, steps = PagesBuilder(store, request, [None] * shards, deadline), []
    while True:
        pages = builder.read_step(range(shards))
        steps.append(len(pages))
        if builder.add(pages):
            assert builder.answer().answers(request)
            return steps


@pytest.mark.parametrize(("shards", "dead_rows", "most"), [(1, 0, 125), (25, 0, 5), (1, 600, 2)])
async def test_seeks_and_dead_rows_end_a_step(shards, dead_rows, most):
    steps = steps_of(ScanPage([], [], None, examined=dead_rows), shards=shards)
    assert max(steps) <= most and sum(steps) == 1000


@pytest.mark.parametrize(("value_bytes", "pages"), [(100_000, 10), (2_000_000, 1)])
async def test_only_the_first_row_may_exceed_the_size_of_an_answer(value_bytes, pages):
    steps = steps_of(ScanPage([b"k"], [bytes(value_bytes)], None))
    assert max(steps) <= 3 and sum(steps) == pages


async def test_a_request_that_is_short_of_time_gets_the_pages_so_far():
    assert len(steps_of(ScanPage([], [], None), deadline=0)) == 1
