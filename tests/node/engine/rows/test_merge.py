"""Merges against the dict they should equal, over random sources, chunkings, limits and byte bounds."""

import random
from bisect import bisect_left

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.errors import InvalidArgument
from shardkv_node.engine.rows import merge
from shardkv_node.engine.rows.columns import DEDUPE, PUT, Columns
from shardkv_node.engine.rows.merge import merge_newest, merge_page
from shardkv_node.engine.rows.source import PageOptions, RangeSource, ScanRange, Span
from tests.cases import examples
from tests.node.engine.table_builders import columns_of, rows_of

KEYS = st.binary(min_size=1, max_size=3).map(lambda key: bytes(byte % 4 for byte in key))
ROWS = st.dictionaries(KEYS, st.one_of(st.none(), st.binary(max_size=20)), max_size=30)


class Chunked(RangeSource):
    """A source whose reads return the given numbers of rows in turn."""

    def __init__(self, rows: dict[bytes, bytes | None], sizes: list[int]) -> None:
        self.rows, self.sizes = rows, sizes
        self.columns = columns_of(rows)
        self.reads = 0

    def read(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int, scan: ScanRange = None
    ) -> Span:
        keys = self.columns.keys
        low, high = bisect_left(keys, start), len(keys) if stop is None else bisect_left(keys, stop)
        size = self.sizes[self.reads % len(self.sizes)]
        self.reads += 1
        if reverse:
            if not size and low < high and stop != keys[high - 1] + b"\0":
                return [], keys[high - 1] + b"\0"  # no rows, but a step toward the next one
            first = high - max(size, 1)
            return self.span(max(first, low), high, keys[first] if first > low else None)
        if not size and low < high and start != keys[low]:
            return [], keys[low]
        last = low + max(size, 1)
        return self.span(low, min(last, high), keys[last] if last < high else None)

    def span(self, low: int, high: int, end: bytes | None) -> Span:
        return ([(self.columns, low, high)] if low < high else []), end


SOURCES = st.lists(st.builds(Chunked, ROWS, st.lists(st.integers(0, 5), min_size=1, max_size=4)), max_size=5)


def newest(sources: list[Chunked]) -> dict[bytes, bytes | None]:
    rows: dict[bytes, bytes | None] = {}
    for source in sources:
        rows.update(source.rows)
    return rows


@settings(max_examples=examples(120), deadline=None)
@given(
    sources=SOURCES,
    bounds=st.tuples(KEYS | st.just(b""), KEYS | st.none()),
    reverse=st.booleans(),
    limit=st.none() | st.integers(1, 10),
    bytes_max=st.integers(0, 60) | st.just(10**9),
    keys_only=st.booleans(),
    examined_max=st.sampled_from([1, 7, 10**6]),
)
def test_pages_equal_a_dict(
    sources: list[Chunked],
    bounds: tuple[bytes, bytes | None],
    reverse: bool,
    limit: int | None,
    bytes_max: int,
    keys_only: bool,
    examined_max: int,
) -> None:
    first_start, first_stop = start, stop = bounds
    expected = sorted(
        (k, v) for k, v in newest(sources).items() if v is not None and k >= start and (stop is None or k < stop)
    )
    got: list[tuple[bytes, bytes]] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(merge, "ROWS_EXAMINED_MAX", examined_max)
        for _turn in range(1000):
            page = merge_page([sources], start, stop, PageOptions(reverse, limit, bytes_max, keys_only))
            values = [b""] * len(page.keys) if keys_only else page.values
            assert len(values) == len(page.keys)
            assert not keys_only or page.values == []
            assert limit is None or len(page.keys) <= limit
            size = sum(map(len, page.keys)) + sum(map(len, page.values))
            assert size <= bytes_max or len(page.keys) == 1
            got += zip(page.keys, values, strict=True)
            if page.frontier is None:
                break
            if reverse:
                assert start < page.frontier and (stop is None or page.frontier < stop), "no progress"
                assert all(key >= page.frontier for key in page.keys)
                stop = page.frontier
            else:
                assert start < page.frontier and (stop is None or page.frontier < stop), "no progress"
                assert all(key < page.frontier for key in page.keys)
                start = page.frontier
        else:
            raise AssertionError(f"[{first_start!r}, {first_stop!r}) never ended")
    wanted = [(k, b"" if keys_only else v) for k, v in expected]
    assert got == (wanted[::-1] if reverse else wanted)


@settings(max_examples=examples(100), deadline=None)
@given(runs=st.lists(ROWS, max_size=5), drop=st.booleans())
def test_merge_newest_equals_a_dict(runs: list[dict[bytes, bytes | None]], drop: bool) -> None:
    columns = [columns_of(rows, version=100 * number) for number, rows in enumerate(runs)]
    merged = merge_newest(columns, drop_tombstones=drop)
    expected: dict[bytes, tuple[bytes | None, int]] = {}
    for run in columns:
        for index, (key, value) in enumerate(rows_of(run)):
            expected[key] = (value, run.version(index))
    wanted = [(k, v, n) for k, (v, n) in sorted(expected.items()) if not (drop and v is None)]
    got = [(k, v, merged.version(index)) for index, (k, v) in enumerate(rows_of(merged))]
    assert got == wanted
    assert merged.check() is None


def test_a_long_run_of_deletes_ends_pages_with_bounded_work() -> None:
    dead = {b"%06d" % n: None for n in range(3 * merge.ROWS_EXAMINED_MAX)}
    source = Chunked({**dead, b"z": b"alive"}, [512])
    page = merge_page([[source]], b"", None, PageOptions(limit=10))
    assert page.keys == []
    assert page.frontier is not None and b"" < page.frontier < b"z"
    assert source.reads < 20


def test_internal_records_are_not_shown() -> None:
    source = Chunked({}, [9])
    source.columns = Columns([b"a", b"b"], bytes([DEDUPE, PUT]), 1, 0, [b"x", b"y"])
    page = merge_page([[source]], b"", None, PageOptions(limit=None))
    assert (page.keys, page.values, page.frontier) == ([b"b"], [b"y"], None)


def test_a_page_of_no_rows_is_refused() -> None:
    with pytest.raises(InvalidArgument):
        merge_page([[]], b"", None, PageOptions(limit=0))


def test_a_small_page_reads_a_source_once() -> None:
    source = Chunked({b"%03d" % n: b"v" for n in range(100)}, [10])
    page = merge_page([[source]], b"", None, PageOptions(limit=5))
    assert len(page.keys) == 5
    assert source.reads == 1


class Counted(Chunked):
    """One that returns as many rows as it is asked for, as tables do."""

    def read(
        self, start: bytes, stop: bytes | None, *, reverse: bool, rows: int, bytes_max: int, scan: ScanRange = None
    ) -> Span:
        self.sizes = [rows]
        return super().read(start, stop, reverse=reverse, rows=rows, bytes_max=bytes_max)


@pytest.mark.parametrize("limit", [20, 200])
def test_a_page_over_many_tablets_usually_takes_one_round(limit: int) -> None:
    rng = random.Random(0)
    tablets = [{} for _ in range(16)]
    for number in range(5000):
        rng.choice(tablets)[b"%04d" % number] = b"value"
    sources = [Counted(rows, [1]) for rows in tablets]
    firsts = range(0, 4000, 100)
    for first in firsts:
        page = merge_page([[source] for source in sources], b"%04d" % first, None, PageOptions(limit=limit))
        assert page.keys == [b"%04d" % number for number in range(first, first + limit)]
    assert sources[0].reads <= 1.3 * len(firsts)
