"""The pure parts of F14, against a model."""

import random

import pytest

from shardkv.backup.following.drops import drops_up_to, joined
from shardkv.backup.location.changes_format import ShardDrop, Versions
from shardkv.backup.location.format import BackupDamage
from shardkv.backup.restoring.clipped_dump import clipped_dump
from shardkv.backup.restoring.replay import LaterRows, Spool
from shardkv.backup.restoring.upload import frames_of
from shardkv.errors import ShardUnavailable
from shardkv_node.backup.dump_file import read_slices
from shardkv_node.engine.files.vfs import OsVfs


def test_each_token_has_the_last_drop_that_reached_it():
    rng = random.Random(1)
    for _ in range(200):
        parts, expected = [], [0] * 8
        for child in range(1, rng.randint(2, 6)):
            low, high = sorted(rng.sample(range(9), 2))
            parts.append(ShardDrop(b"a", b"b", low, high if high < 8 else None, 0, child, 10 * child, child))
            expected[low:high] = [10 * child] * (high - low)
        drop = joined("hash", rng.sample(parts, len(parts)))
        assert [*map(drop.versions.at, range(8))] == expected
        assert (drop.is_complete, drop.first) == (all(expected), 1)


def test_the_shards_of_a_barrier_tell_whether_a_drop_came_before_it():
    part = ShardDrop(b"a", None, 0, None, parent=3, child=5, version=9, first=1)
    assert not drops_up_to(Versions("hash", [0], [8], [3]), [part])
    assert drops_up_to(Versions("hash", [0], [8], [5]), [part]) == {(b"a", None): [part]}
    with pytest.raises(ShardUnavailable):
        drops_up_to(Versions("hash", [0], [8], [4]), [part])


def test_a_clipped_dump_keeps_all_other_rows_as_they_were(tmp_path):
    later, rng, expected = LaterRows(Spool(), 0), random.Random(1), []
    for _ in range(30):
        keys = sorted(b"%d" % number for number in rng.sample(range(10), 3))
        later.buffered = {key: (rng.randrange(1, 99), key, rng.randrange(2), key * 2) for key in keys}
        expected += [row for key, row in later.buffered.items() if key in b"0156"]
        later.flush()
    dump = clipped_dump(frames_of(later.after(())), [(b"2", b"5"), (b"7", None)])
    (tmp_path / "dump").write_bytes(b"".join(dump))
    slices = [*read_slices(OsVfs(), str(tmp_path / "dump"), 1000)]
    assert [each.index for each in slices] == [*range(len(slices))]
    assert expected == [
        (each.rows.version(at), key, each.rows.expiry(at), each.rows.values[at])
        for each in slices
        for at, key in enumerate(each.rows.keys)
    ]
    with pytest.raises(BackupDamage):
        next(clipped_dump(iter([b"invalid"]), []))
