"""A follower with little memory holds no large group in it, however many primaries it has."""

import random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from shardkv.limits import DEFAULT_LIMITS, MIB
from shardkv.wire.frames import Call, encode
from shardkv.wire.messages import Op, raw
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.log.syncer import InlineSyncer
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.replication.core.messages import Replicate
from shardkv_node.replication.links import Assembler, Piece, encode_around_rows
from shardkv_node.replication.log.records import ORIGIN, Checkpoint, Group, Link, decode_rows
from shardkv_node.replication.log.recovery import read_records
from shardkv_node.replication.log.segments import Segments
from shardkv_node.replication.spilled_groups import SpilledGroups
from tests.worlds.memory import allocated_peak
from tests.worlds.spills import spill_space

ROWS = [RowsEntry(3, 9, [b"key"], PUT, 0, [random.Random(0).randbytes(3 * MIB)])]
GROUP = Group(5, 9, [Link(7, 2, ORIGIN, 3, 0)], encode(ROWS))
REQUEST = Replicate(1, [], [GROUP], quiet=[4])


def receive(spilled, parts, primaries):
    """Return the requests of primaries whose pieces arrive in turns."""
    assembler = Assembler(spilled, lambda: primaries)
    connections = [Mock(limits=DEFAULT_LIMITS) for _ in range(primaries)]
    pieces = [memoryview(part)[start : start + MIB] for part in parts for start in range(0, len(part), MIB)]
    for index, piece in enumerate(pieces):
        call = Call(1, 0, 0, None, Op.REPLICATE, raw(Piece.of(bytes(piece), index, len(pieces))))
        requests = [assembler.add(connection, call) for connection in connections]
    return requests


@pytest.mark.parametrize("is_joined", [False, True], ids=["in parts", "as from 0.7.0"])
def test_the_groups_of_many_primaries_wait_in_files(tmp_path, is_joined):
    parts = [encode(REQUEST)] if is_joined else encode_around_rows(REQUEST)
    requests, peak_bytes = allocated_peak(lambda: receive(SpilledGroups(spill_space(tmp_path), 256 * MIB), parts, 6))
    assert peak_bytes < (16 if is_joined else 6) * MIB
    assert [(request.quiet, decode_rows(request.groups[0].rows)) for request in requests] == [([4], ROWS)] * 6


@pytest.mark.parametrize(("memory_mib", "directory"), [(1024, "."), (64, "missing")])
def test_with_ample_memory_or_without_a_disk_they_stay_in_memory(tmp_path, memory_mib, directory):
    spilled = SpilledGroups(spill_space(tmp_path / directory), memory_mib * MIB)
    assert receive(spilled, encode_around_rows(REQUEST), 2) == [REQUEST] * 2


def test_a_recovered_group_is_logged_from_its_file(tmp_path):
    group = SpilledGroups(spill_space(tmp_path), 64 * MIB).keep_recovered(replace(GROUP))
    assert not isinstance(group.rows, bytes)
    segments = Segments(OsVfs(), str(tmp_path), bytes(16), InlineSyncer())
    segments.start([Checkpoint([]), group])
    assert allocated_peak(lambda: segments.append(group))[1] < MIB
    segments.close()
    assert list(read_records(OsVfs(), str(tmp_path), 1, bytes(16))) == [Checkpoint([]), GROUP, GROUP]


@pytest.mark.parametrize("size", [1, 16 * MIB])
def test_callers_cannot_take_all_files_from_the_groups(tmp_path, size):
    space = spill_space(tmp_path)
    of_callers = [*iter(lambda: space.create(size), None)]
    assert of_callers
    for parts in (encode_around_rows(REQUEST), [encode(REQUEST)]):
        [request] = receive(SpilledGroups(space, 16 * MIB), parts, 1)
        assert type(request.groups[0].rows) is not bytes
