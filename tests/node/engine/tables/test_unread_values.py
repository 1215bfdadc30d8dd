"""A large value is read later than its head. Nothing that happens in between may change or lose it."""

import random
from pathlib import Path

import pytest

from shardkv.errors import Corruption
from shardkv_node.engine import Engine

OPTIONS = {"workers": 0, "durability": "os", "scrub_bytes_per_s": 0}
LARGE = {b"%d:data" % number: random.Random(number).randbytes(17_000) for number in range(8)}


@pytest.fixture(params=[0, 100], ids=["row by row", "in batches"])
def rows(request, tmp_path):
    rows = LARGE | {b"%d:small%d" % (number % 8, number): b"1" for number in range(request.param)}
    with Engine.open(tmp_path, **OPTIONS) as db:
        db.put_many(rows)
        db.compact()
    return dict(sorted(rows.items()))


def test_a_snapshot_that_has_seen_only_heads_reads_values_that_were_deleted_since(tmp_path, rows):
    with Engine.open(tmp_path, **OPTIONS) as db, db.snapshot() as old:
        assert old.count() == db.delete_range(b"0", b"9") == len(rows)
        db.put(min(rows), bytes(17_000))
        db.compact()
        assert dict(old.scan()) == dict(old.scan(reverse=True)) == old.get_many(rows) == rows


def test_a_damaged_value_raises_and_is_not_replaced_by_its_start(tmp_path, rows):
    [path] = Path(tmp_path).glob("tables/*.sst")
    key = b"3:data"
    path.write_bytes(path.read_bytes().replace(rows[key][9000:9020], bytes(20)))
    with Engine.open(tmp_path, **OPTIONS) as db:
        assert db.count() == len(rows) and db.exists(key)
        for call in (lambda: [*db.scan()], lambda: db.get(key), lambda: db.expire(key, 100), lambda: db.pop(key)):
            with pytest.raises(Corruption):
                call()
        assert db.exists(key) and db.get(b"4:data") == rows[b"4:data"]


def test_tables_with_different_limits_for_large_values_are_read_and_merged_together(tmp_path, rows):
    for block_bytes, key in [(64 * 1024, b"2:data"), (1024, b"5:data")]:
        with Engine.open(tmp_path, block_bytes=block_bytes, **OPTIONS) as db:
            db.put_many(changed := {key: rows[key][::-1], key + b"+": b""})
            rows |= changed
            for step in (db.flush, db.compact):
                step()
                assert db.count() == len(rows) and dict(db.scan()) == db.get_many(rows) == rows
