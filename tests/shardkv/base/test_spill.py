"""Temporary files return their data or an error, are limited, and leave nothing behind."""

import errno
import os
import random
import resource
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from shardkv.base import spill
from shardkv.errors import StorageError
from tests.cases import seeds
from tests.worlds.spills import spill_space


@pytest.mark.parametrize("seed", seeds(3, long=10))
def test_a_spill_returns_its_data_even_if_the_disk_fills_up(tmp_path, monkeypatch, seed):
    rng, space = random.Random(seed), spill_space(tmp_path)
    parts = [rng.randbytes(rng.choice([0, 1, 999, spill.PIECE_BYTES, 200_000])) for _ in range(9)]
    stored = space.store(*parts)
    assert bytes(stored) == b"".join(stored.pieces()) == b"".join(parts)
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    stored.append(b"more")
    assert bytes(stored) == b"".join(stored.pieces()) == b"".join(parts) + b"more"
    assert space.create(1) is None


def test_damage_is_found(tmp_path):
    stored = spill_space(tmp_path).store(bytes(100_000))
    os.pwrite(stored._descriptor, b"x", 99_999)
    with pytest.raises(StorageError, match="damaged"):
        bytes(stored)


@pytest.mark.parametrize("limit", ["FILES_MAX", "SPACE_BYTES_MAX"])
def test_the_room_of_a_spill_ends_with_it(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(spill, limit, 1)
    space = spill_space(tmp_path)
    stored = space.store(b"a")
    assert space.store(b"b") is None
    assert not list(tmp_path.iterdir())
    del stored
    assert bytes(space.store(b"b")) == b"b"


def test_neither_memory_nor_a_nearly_full_disk_takes_spills(tmp_path, monkeypatch):
    assert spill.SpillSpace("/dev/shm").create(1) is None
    monkeypatch.setattr(spill, "FREE_BYTES_MIN", 1 << 60)
    assert spill_space(tmp_path).create(1) is None


def test_data_that_the_disk_refuses_does_not_count_as_stored(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.EDQUOT, "quota")))
    assert spill_space(tmp_path).store(b"a") is None


def test_spills_leave_the_last_descriptors_to_the_store(tmp_path):
    """Also if a closed connection has left one low descriptor free."""
    space = spill_space(tmp_path)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    used = [os.open(os.devnull, os.O_RDONLY) for _ in range(2 * spill.FREE_DESCRIPTORS_MIN)]
    os.close(used.pop(0))
    limit = max(map(int, os.listdir("/dev/fd"))) + 100
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limits[1]))
    try:
        held = [space.create(1) for _ in range(limit)]
        with ExitStack() as files:
            for _ in range(50):
                files.enter_context(open(os.devnull))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for descriptor in used:
            os.close(descriptor)
    assert None in held
    assert space.create(1) is not None


def test_a_process_without_a_directory_says_so_once(caplog):
    space = spill.SpillSpace("", "/dev/shm", __file__)
    assert not caplog.messages
    assert space.create(1) is space.create(1) is None
    assert ["spill_directory_missing" in each for each in caplog.messages] == [True]
