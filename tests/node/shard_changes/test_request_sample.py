"""Scans count as load, and show where it divides."""

import random
from itertools import count

import pytest

from shardkv.control.balance.load_split import ONE_KEY, PASSING, LoadSplit
from shardkv.topology.documents import ShardDocument
from shardkv.transport.serving.meter import Meter
from shardkv.wire.appends import stamped, stand_in
from shardkv.wire.frames import Answer, Call
from shardkv.wire.messages import Op, Page, ScanRequest, raw
from shardkv_node.engine.rows.columns import make_version
from shardkv_node.ownership import Ownership
from shardkv_node.shard_changes.request_sample import ROUNDS, RequestSample


def judge_scans(prefix_at, rounds=ROUNDS, start=b""):
    meter = Meter(str)
    sample = RequestSample(meter)
    for _ in range(rounds):
        sample.start_round()
        while meter.observer is not None:
            prefix = prefix_at()
            scan = ScanRequest(prefix, None, False, False, 20, 1000, [(1, 1)])
            page = Page([b"%s%02d" % (prefix, row) for row in range(20)], None, None, [1])
            meter.observer(Call(1, 0, 0, None, Op.SCAN, raw(scan)), Answer(1, 0, page))
    return sample.judge(ShardDocument(1, "shop", start, None, 1, "n1"), 0)


def test_short_scans_are_divided_between_their_prefixes():
    rng = random.Random(1)
    assert judge_scans(lambda: b"user:%d:order:" % rng.randrange(10, 20)).middle in (b"user:15", b"user:16")


@pytest.mark.parametrize(("rounds", "obstacle"), [(ROUNDS // 2, PASSING), (ROUNDS, ONE_KEY)])
def test_scans_of_one_queue_are_an_obstacle_once_they_last(rounds, obstacle):
    rng = random.Random(1)
    assert judge_scans(lambda: b"queue:{mail}:%d:" % rng.randrange(100), rounds) == LoadSplit(obstacle=obstacle)


def test_readers_that_poll_the_end_of_a_log_count_for_that_log():
    meter = Meter(str)
    sample, versions = RequestSample(meter), count(make_version(1, 0))
    for _ in range(ROUNDS):
        sample.start_round()
        while meter.observer is not None:
            entry = stamped(stand_in(b"log:", 0), next(versions))
            for observe, start, found in (meter.observer, entry, [entry]), (meter.observer, entry + b"\0", []):
                scan = ScanRequest(start, b"log;", False, False, 20, 1000, [(1, 1)])
                observe(Call(1, 0, 0, None, Op.SCAN, raw(scan)), Answer(1, 0, Page(found, None, None, [1])))
    assert sample.judge(ShardDocument(1, "shop", b"", None, 1, "n1"), next(versions)) == LoadSplit(obstacle=ONE_KEY)


def test_a_scan_does_not_count_for_the_next_shard_that_it_names():
    assert judge_scans(lambda: b"a:", start=b"b") == LoadSplit()


def test_the_rows_of_a_scan_count_for_its_shards():
    ownership = Ownership("node-1")
    for shard in 1, 2:
        ownership.serve(shard, 1, tablet=shard)
    ownership.count_scanned([1], 1000)
    ownership.count_scanned([1, 2], 1000)
    assert ownership.request_counts() == {1: (1, 150), 2: (2, 50)}
