"""`follow` and a standby list only the recent part of a location, however old that is."""

import itertools
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shardkv.backup.following.series_maintenance import check_series
from shardkv.backup.location import s3 as s3_module
from shardkv.backup.location import series, series_parts
from shardkv.backup.location.changes_format import Stored, encode_object, sized
from shardkv.backup.location.key_file import with_key
from shardkv.backup.location.repository import Repository, open_objects
from shardkv.backup.location.series import StoredChanges, list_numbers
from shardkv.backup.location.series_ends import ALL_ENDS, SeriesEnd, read_ends, write_ends
from shardkv.backup.location.series_parts import changes_to_restore, last_changes, series_in
from shardkv.limits import DEFAULT_LIMITS, MIB
from shardkv.standby import source
from tests.shardkv.backup.world import GOLDEN_CHANGES, cluster, write_key
from tests.worlds import s3_mock
from tests.worlds.following import following
from tests.worlds.memory import status_bytes
from tests.worlds.s3_mock import LOCATION
from tests.worlds.waiting import until

FIRST, SECOND = "000001-20270131T020000Z.1", "000001-20270131T020000Z.10"
TWO_WEEKS = 14 * 86_400
OLD_OBJECT_BYTES = 3000


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(s3_module, "PAGE_NAMES", 10)
    monkeypatch.setattr(s3_mock, "PAGE_NAMES", 10)
    monkeypatch.setattr(series_parts, "TAIL_OBJECTS", 2)
    monkeypatch.setattr(series, "BATCH_OBJECTS", 4)


def count_listings(s3):
    listings = []
    s3.fault = lambda method, key: listings.append(key) if method == "LIST" else None
    return listings


@pytest.mark.parametrize("kind", ["directory", "encrypted", "s3", "s3 without start-after"])
def test_a_part_of_each_series_is_listed(small_batches, s3, tmp_path, kind):
    location, s3.knows_start_after = LOCATION if "s3" in kind else tmp_path / "kv", kind == "s3"
    objects = open_objects(with_key(location, write_key(tmp_path / "key") if kind == "encrypted" else None))
    with objects.locked():
        for name, number in itertools.product([FIRST, SECOND], [*range(1, 25), 999_999_999, 1_000_000_000]):
            objects.write(Stored(name, number, 5, 6).name, [])
    assert series_in(objects) == [FIRST, SECOND]
    for wanted in (range(3, 15), range(24, 10**18), range(999_999_999, 10**18), range(30, 40)):
        listed = sorted(Stored.parse(name) for name, _ in list_numbers(objects, {FIRST: wanted, SECOND: range(9, 10)}))
        assert listed == [each for each in StoredChanges(objects).series[FIRST] if each.number in wanted] + [
            Stored(SECOND, 9, 5, 6)
        ]


@pytest.mark.parametrize(("recorded", "listings_max"), [(5000, 2), (None, 20), (9000, 20)])
def test_the_end_of_a_series_is_found_even_if_its_record_is_lost_or_wrong(small_batches, s3, recorded, listings_max):
    objects = open_objects(LOCATION)
    for number in range(1000, 5003):
        s3.put(f"kv/{Stored(FIRST, number).name}", b"")
    if recorded:
        write_ends(objects, [SeriesEnd(Stored(FIRST, recorded).name, "")])
    listings = count_listings(s3)
    found = last_changes(objects).series[FIRST]
    assert found[-1].number == 5002 and len(found) < 10
    assert len(listings) <= listings_max + 2


@pytest.fixture
def long_series(small_batches, s3):
    """The golden changes, whose last point is repeated up to number 30. Its backup needs the objects from 3 on."""
    s3.load(GOLDEN_CHANGES)
    objects = open_objects(LOCATION)
    changes = StoredChanges(objects)
    [stored] = changes.series.values()
    header = changes.header(stored[-1])
    for number in range(len(stored) + 1, 31):
        new = stored[-1]._replace(number=number, taken_ms=stored[-1].taken_ms + 1)
        point = replace(header.point, first=number)
        chunks = encode_object(replace(header, name=new.stem, previous=stored[-1].name, point=point), [])
        stored.append(sized(new, chunks))
        s3.put(f"kv/{stored[-1].name}", b"".join(chunks))
    return objects, stored


@pytest.mark.parametrize("lost", [2, 3, 4, 17, 28, 30])
def test_checks_and_copies_need_exactly_the_objects_since_the_backup(long_series, s3, lost):
    objects, stored = long_series
    del s3.objects[f"kv/{stored[lost - 1].name}"]
    assert bool(check_series(objects, [SimpleNamespace(last=stored[-1])]).broken) == (lost >= 3)
    listed = changes_to_restore(objects, Repository(objects), [stored[-1]])
    assert sorted(listed.sizes) == ([] if lost >= 3 else stored[2:])


def test_a_standby_that_is_far_behind_lists_only_the_next_objects(long_series, s3, monkeypatch):
    monkeypatch.setattr(source, "REACH_OBJECTS", 20)
    _, stored = long_series
    changes = source.StandbySource(SimpleNamespace(on_progress=print, limits=lambda: DEFAULT_LIMITS), LOCATION)
    assert changes.within_reach(stored[-1], 12) == stored[-1]
    goal, listings = changes.within_reach(stored[-1], 2), count_listings(s3)
    assert changes.chain(goal, 2) == stored[1:21]
    assert len(listings) == 2


class AgedNames(Sequence):
    """The sorted names of a bucket, with those of two weeks of moments, which take no memory."""

    def __init__(self, stored_names, series):
        self._series = series
        self._before = [name for name in stored_names if name < self._name(1)]
        self._after = [name for name in stored_names if name > self._name(TWO_WEEKS)]

    def _name(self, number):
        return f"kv/{Stored(self._series, number, 1000 * number, 1000 * number + 6000, OLD_OBJECT_BYTES).name}"

    def __len__(self):
        return len(self._before) + TWO_WEEKS + len(self._after)

    def __getitem__(self, at):
        if isinstance(at, slice):
            return [self[each] for each in range(len(self))[at]]
        number = at - len(self._before) + 1
        if number > TWO_WEEKS:
            return self._after[number - TWO_WEEKS - 1]
        return self._name(number) if number >= 1 else self._before[at]


def age(s3):
    """Put two weeks of moments before the last object of the only series. Return the listings that follow."""

    def names(prefix, real=s3.names):
        return AgedNames(real(prefix), last.series) if f"kv/{last.name}".startswith(prefix) else real(prefix)

    def encoded(stored, previous=""):
        point = replace(header.point, first=stored.number, documents={}, documents_in="")
        return encode_object(replace(header, name=stored.stem, previous=previous, point=point), [])

    def create_when_read(method, key):
        if method == "LIST":
            listings.append(key)
        elif method == "GET" and (stored := Stored.parse(key.removeprefix("kv/"))) and stored.number <= TWO_WEEKS:
            padding = " " * (OLD_OBJECT_BYTES - sized(stored, encoded(stored)).size)
            s3.objects[key] = b"".join(encoded(stored, padding)), 0

    objects, listings = open_objects(LOCATION), []
    changes, [end] = StoredChanges(objects), read_ends(objects)
    header, last = changes.header(end.stored), end.stored._replace(number=TWO_WEEKS + 1)
    chunks = encoded(last)
    objects.delete([*objects.sizes("changes"), ALL_ENDS])
    objects.write(sized(last, chunks).name, chunks)
    write_ends(objects, [replace(end, name=sized(last, chunks).name)])
    s3.names, s3.unknown_object, s3.fault = names, (bytes(OLD_OBJECT_BYTES), 0), create_when_read
    return listings


@contextmanager
def running(world, log, *words):
    """Yield a command that prints to `log`. `follow` starts to check its location at once."""
    code = "import shardkv.backup.following.follow as f, shardkv.cli.main as m; f.CHECK_INTERVAL_S = 0; m.main()"
    command = [sys.executable, "-c", code, *words, LOCATION, "--router", world.addresses[0]]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.long
def test_follow_and_a_standby_fit_into_128_mib_with_two_weeks_of_moments(world, s3, tmp_path):
    with ExitStack() as stack:
        db, west = stack.enter_context(world.client(timeout=60)), stack.enter_context(cluster(tmp_path / "west", 1))
        with following(world, LOCATION):
            db.put("old", "x")
        world.admin.create_backup(LOCATION)
        listings, log = age(s3), tmp_path / "follow.log"
        follow = stack.enter_context(running(world, log, "backup", "follow", "--every", "1s"))
        until(lambda: "Stored the changes" in log.read_text(), timeout_s=60)
        assert "Continuing" in log.read_text() and len(listings) < 20
        db.put("new", "x")
        west.admin.create_standby(LOCATION)
        run = stack.enter_context(running(west, tmp_path / "run.log", "standby", "run"))
        until(lambda: west.admin.status().site.taken_ms, timeout_s=60)
        with west.client(timeout=60) as copy:
            until(lambda: copy.get("new") and copy.get("old"), timeout_s=60)
        peaks = [status_bytes(each.pid, "VmHWM") // MIB for each in (follow, run)]
        assert max(peaks) < 128 and len(listings) < 200
        assert "Warning" not in log.read_text()
