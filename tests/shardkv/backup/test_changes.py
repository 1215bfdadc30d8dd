"""List, verify and prune of stored changes, on the golden ones: two backups, and two moments after each."""

import errno
import io
import random
import shutil
import tempfile
import threading
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shardkv.backup import list_periods, prune_backups, verify_backups
from shardkv.backup.location.changes_format import (
    Stored,
    Versions,
    decode_object,
    encode_changes,
    encode_frame,
    encode_object,
    sized,
)
from shardkv.backup.location.format import BackupDamage
from shardkv.backup.location.objects import Directory
from shardkv.backup.location.repository import Repository, open_objects
from shardkv.backup.location.series import StoredChanges
from shardkv.backup.location.series_ends import read_ends
from shardkv.backup.restoring.choice import choose_moment
from shardkv.backup.restoring.replay import ChangesReplay, LaterRows, Spool
from shardkv.backup.time_limit import TimeLimit
from shardkv.backup.times import format_time
from shardkv.backup.transfer import ignore
from shardkv.cli.main import main
from shardkv.errors import InvalidArgument, StorageError, UnsupportedFormat
from shardkv.limits import MIB, Limits
from shardkv.wire.frames import encode
from shardkv_node.backup.dump_file import read_slices
from shardkv_node.engine.files.vfs import OsVfs
from tests.shardkv.backup.world import GOLDEN_CHANGES, Interrupted, files, flip
from tests.worlds.s3_mock import LOCATION


@pytest.fixture
def location(tmp_path):
    return shutil.copytree(GOLDEN_CHANGES, tmp_path / "golden")


def objects(location):
    return sorted(location.glob("changes/*/*[0-9]"))


def add_object(location, stored, header, frames):
    chunks = encode_object(replace(header, name=stored.stem), frames)
    (path := location / sized(stored, chunks).name).write_bytes(b"".join(chunks))
    return path


def moments(location):
    """Return the moments that can be restored, after loading each."""
    changes, repository, found = StoredChanges(Directory(str(location))), Repository(Directory(str(location))), []
    for window in changes.windows(repository, []):
        for point in window.points:
            found.append(changes.moment(repository, window, point.taken_ms))
            ChangesReplay(changes, dict.fromkeys(window.keyspaces, found[-1]), Spool()).load(
                ["hashed", "ranged"], b"", ignore
            )
    assert sum(period.moments for period in list_periods(location)) == len(found)
    return [(moment.objects[-1].number, int(moment.manifest.id[:6]), moment.objects[0].number) for moment in found]


def test_a_moment_starts_from_the_last_backup_before_it(location):
    assert moments(location) == [(2, 1, 2), (3, 1, 2), (4, 2, 3), (5, 2, 3)]
    flip(min(location.glob("backups/000002-*/manifest")))
    assert moments(location)[2:] == [(4, 1, 2), (5, 1, 2)]


def test_prune_deletes_the_changes_before_its_oldest_backup(location):
    assert prune_backups(location).changes_bytes == 0
    before, plan = files(location), prune_backups(location, keep=1, dry_run=True)
    assert files(location) == before
    assert prune_backups(location, keep=1) == plan
    assert (len(objects(location)), moments(location)) == (3, [(4, 2, 3), (5, 2, 3)])
    assert verify_backups(location).ok
    prune_backups(location, ids="2")
    assert not objects(location)


def test_changes_are_not_deleted_because_their_backups_are_missing(location):
    for name in ("backups", "records", "tables"):
        shutil.rmtree(location / name, ignore_errors=True)
    shutil.copytree(GOLDEN_CHANGES.with_name("format-1"), location, dirs_exist_ok=True)
    prune_backups(location, keep=1, force=True)
    assert len(objects(location)) == 5


@pytest.mark.parametrize("deletes", range(4))
def test_an_interrupted_prune_leaves_only_moments_that_can_be_restored(location, monkeypatch, deletes):
    def delete(self, names, left=iter(range(deletes)), real=Directory.delete):  # noqa: B008
        for name in names:
            if next(left, None) is None:
                raise Interrupted
            real(self, [name])

    monkeypatch.setattr(Directory, "delete", delete)
    with pytest.raises(Interrupted):
        prune_backups(location, keep=1)
    assert moments(location)[-2:] == [(4, 2, 3), (5, 2, 3)]


@pytest.mark.parametrize("harm", ["header", "frames", "shortened", "removed"])
def test_lost_changes_are_reported_and_their_times_are_not_offered(location, harm, capsys):
    path = objects(location)[3]
    data = path.read_bytes()
    damaged = {"header": data.replace(b"term", b"terM"), "frames": data[:-1] + b"?", "shortened": data[:-1]}
    path.unlink() if harm == "removed" else path.write_bytes(damaged[harm])
    assert main(["backup", "verify", str(location)]) == 1
    assert "changes/000001-" in capsys.readouterr().out
    assert not verify_backups(location, quick=True).ok
    assert [moment[0] for moment in moments(location)] == [2, 3]
    path.write_bytes(data)
    assert verify_backups(location).ok
    assert len(moments(location)) == 4


def test_a_time_in_which_it_did_not_run_is_a_gap(location):
    changes = StoredChanges(Directory(str(location)))
    last = max(changes.sizes)
    for taken_ms, periods in ((last.until_ms, [5]), (last.until_ms + 1, [4, 1])):
        later = Stored(last.series, last.number + 1, taken_ms, taken_ms + 1)
        path = add_object(location, later, replace(changes.header(last), previous=last.name), [])
        assert [period.moments for period in list_periods(location)] == periods
        path.unlink()


def test_a_write_that_arrives_after_its_retry_is_ignored(location):
    changes = StoredChanges(Directory(str(location)))
    real = sorted(changes.sizes)[2]
    for shift in (-1, 1):
        twin = real._replace(taken_ms=real.taken_ms + shift)
        add_object(location, twin, changes.header(real), [encode_frame(b"invalid")])
    assert len(moments(location)) == 4


def test_any_object_is_decoded_or_refused(location):
    rng, changes = random.Random(0), StoredChanges(Directory(str(location)))
    stored = sorted(changes.sizes)[2]
    header, (_, body) = changes.header(stored), (location / stored.name).read_bytes().split(b"\n", 2)[1:]
    refused = 0
    for _ in range(300):  # with right checksums
        mutated = bytearray(body)
        mutated[rng.randrange(len(body))] = rng.randrange(256)
        try:
            list(decode_object(iter(encode_object(header, [bytes(mutated)])), stored.name, "")[1])
        except StorageError:
            refused += 1
        with suppress(StorageError):
            decode_object(iter([b"".join(encode_object(header, []))[: rng.randrange(500)]]), stored.name, "")
            pytest.fail("A shortened header was accepted.")
    assert refused > 50
    with pytest.raises(UnsupportedFormat, match="format 4"):
        decode_object(iter([b"shardkv-changes 4 " + b"0" * 64 + b"\n{}\n"]), stored.name, "")
    with pytest.raises(BackupDamage, match="was written as"):
        decode_object(iter(encode_object(header, [])), stored._replace(number=9).name, "")


@pytest.mark.parametrize("size", [1, 3, 5, 1000])
def test_later_rows_continue_a_dump_however_it_is_read(tmp_path, size):
    dump = b""
    for number in range(3):
        later = LaterRows(Spool(), 0)
        later.buffered = {b"b": (number, b"b", 7, b"x"), b"a": (9, b"a", 0, None)}
        later.flush()
        dump = b"".join(later.after(dump[at : at + size] for at in range(0, len(dump), size)))
    (tmp_path / "dump").write_bytes(dump)
    slices = list(read_slices(OsVfs(), str(tmp_path / "dump"), 1000))
    assert [(each.index, each.rows.keys, each.rows.version(1), each.rows.expiry(1)) for each in slices] == [
        (number, [b"a", b"b"], number, 7) for number in range(3)
    ]


@pytest.mark.parametrize(("index", "left"), [(4, [2, 3, 4]), (3, [2, 3])])
def test_a_damaged_header_that_no_verify_has_seen_costs_only_its_own_times(location, index, left):
    path = objects(location)[index]
    path.write_bytes(bytes(path.stat().st_size))
    assert [moment[0] for moment in moments(location)] == left
    reports = []
    list_periods(location, on_progress=reports.append)
    assert ["is damaged" in each.warning for each in reports] == [True]


def test_a_prune_after_the_listing_costs_only_the_times_that_it_deletes(location):
    changes, repository = StoredChanges(Directory(str(location))), Repository(Directory(str(location)))
    repository.readable_manifests()
    prune_backups(location, keep=1)
    problems = []
    assert [point.number for each in changes.windows(repository, problems) for point in each.points] == [4, 5]
    assert not problems


@pytest.mark.parametrize("quick", [False, True])
def test_verify_reports_that_the_first_changes_after_a_backup_are_lost(location, quick):
    for path in objects(location)[:2]:
        path.unlink()
    assert [moment[0] for moment in moments(location)] == [4, 5]
    [problem] = verify_backups(location, quick=quick).damaged_changes
    assert "missing between backup 000001-" in problem


@pytest.mark.parametrize(("index", "left"), [(0, [2, 3, 4, 5]), (1, [4, 5]), (2, [2]), (3, [2, 3]), (4, [2, 3, 4])])
def test_the_times_of_a_shortened_object_are_not_listed_even_without_a_verify(location, index, left):
    path = objects(location)[index]
    path.write_bytes(path.read_bytes()[:-1])
    assert [moment[0] for moment in moments(location)] == left


@pytest.mark.parametrize("quick", [False, True])
@pytest.mark.parametrize("lost", [1, 2, 5])
def test_verify_reports_that_the_last_changes_are_lost(location, lost, quick):
    for path in objects(location)[-lost:]:
        path.unlink()
    assert len(moments(location)) == max(0, 4 - lost)
    [problem] = verify_backups(location, quick=quick).damaged_changes
    assert "The last changes, up to " in problem
    prune_backups(location, ids="2")
    assert verify_backups(location).ok == (lost < 5)
    assert [path.name[:6] for path in location.glob("ends/*")] == ["000001"]


def test_verify_reports_a_damaged_record_of_the_end(location):
    min(location.glob("ends/*")).write_bytes(b"\xff")
    [problem] = verify_backups(location).damaged_changes
    assert "ends/000001-" in problem


@pytest.mark.parametrize(
    ("ago_ms", "timeout_s", "pauses"), [(1, 100, 30), (1, 2, 5), (14_000, 100, 3), (15_001, 100, 0)]
)
def test_a_time_after_the_last_moment_is_refused_once_the_next_is_overdue(
    location, monkeypatch, ago_ms, timeout_s, pauses
):
    [period], slept = list_periods(location), []
    clock = SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept))
    clock.time_ns = lambda: (period.to_ms + ago_ms + round(1000 * sum(slept))) * 1_000_000
    monkeypatch.setattr("shardkv.backup.restoring.choice.time", clock)
    cluster = SimpleNamespace(on_progress=ignore, timeout_s=timeout_s, limit=TimeLimit())
    assert choose_moment(cluster, location, period.to_ms, "then", "2", None).states[0].taken_ms == period.to_ms
    with pytest.raises(InvalidArgument, match=f"pass `--at {format_time(period.to_ms)}`"):
        choose_moment(cluster, location, period.to_ms + 1, "then", "2", None)
    assert len(slept) == pauses


def test_the_restore_point_of_a_damaged_object_ends_with_the_object(location):
    path = objects(location)[0]
    flip(path)
    assert not verify_backups(location).ok
    path.unlink()
    prune_backups(location, keep=1)
    assert verify_backups(location, quick=True).ok


def add_idle_points(location, firsts, busy=()):
    """Replace the restore points after the second backup by some that equal it, except in the `busy` keyspaces.

    `firsts`: by number, their `RestorePoint.first`.
    """
    changes = StoredChanges(Directory(str(location)))
    last, saved = max(changes.sizes), [*Repository(Directory(str(location))).readable_manifests().values()][-1]
    header, versions = changes.header(last), {each.name: Versions.of_backup(each) for each in saved.keyspaces}
    versions |= {name: header.point.keyspaces[name] for name in busy}
    for path in [*objects(location)[3:], *location.glob("ends/*")]:
        path.unlink()
    previous = sorted(changes.sizes)[2].name
    for number, first in firsts.items():
        point = replace(header.point, first=first, keyspaces=versions)
        stored = last._replace(number=number, taken_ms=last.taken_ms + number)
        path = add_object(location, stored, replace(header, previous=previous, point=point), [])
        previous = str(path.relative_to(location))


def test_prune_keeps_the_moments_after_its_oldest_backup_in_which_nothing_was_written(location):
    add_idle_points(location, {4: 4, 5: 5, 6: 6})
    prune_backups(location, keep=1)
    assert [moment[0] for moment in moments(location)] == [4, 5, 6]


@pytest.mark.parametrize("busy", ["hashed", "ranged"])
def test_an_idle_keyspace_does_not_hide_the_changes_of_a_busy_one_from_restore_and_prune(location, busy):
    add_idle_points(location, {4: 4, 5: 5, 6: 6}, [busy])
    since_the_backup = [(4, 2, 3), (5, 2, 3), (6, 2, 3)]
    assert moments(location)[2:] == since_the_backup
    prune_backups(location, keep=1)
    assert moments(location) == since_the_backup


def test_a_moment_is_not_listed_without_the_objects_since_its_barrier(location):
    add_idle_points(location, {5: 4, 6: 6})
    assert [moment[0] for moment in moments(location)] == [2, 3, 6]


def test_a_full_temporary_directory_is_named_also_for_small_pieces(monkeypatch):
    class Disk(io.BytesIO):
        def write(self, data):
            if self.tell() > 1_500_000:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(data)

    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **options: io.BufferedRandom(Disk()))
    with pytest.raises(StorageError, match="Cannot keep the changes"), closing(Spool()) as spool:
        for _ in range(1000):
            spool.add(random.randbytes(2000))


@pytest.mark.parametrize(
    ("changes", "problem"),
    [([(1, b"key", 0, bytes(35 * MIB))], "limits of this cluster"), ([(1, b"", 0, None)] * 8193, "length <= 8192")],
)
def test_a_frame_that_no_follow_would_write_is_refused_by_name(location, changes, problem):
    stored = min(StoredChanges(Directory(str(location))).sizes)
    header = StoredChanges(Directory(str(location))).header(stored)
    chunks = encode_object(header, [encode_frame(encode(("hashed", changes)))])
    with pytest.raises(StorageError, match=f"{stored.name}.*{problem}"):
        list(decode_object(iter(chunks), stored.name, "")[1])
    chunks = encode_object(header, [*encode_changes("hashed", changes)])
    frames = decode_object(iter(chunks), stored.name, "", Limits(frame_bytes_max=40 * MIB))[1]
    assert [change for _, framed in frames for change in framed] == changes


def test_a_damaged_record_of_the_ends_costs_only_the_last_idle_times(tmp_path):
    location = shutil.copytree(GOLDEN_CHANGES.with_name("changes-2"), tmp_path / "golden")
    [period] = list_periods(location)
    path, rng = location / "ends/all", random.Random(0)
    intact = path.read_bytes()
    for _ in range(100):
        mutated = bytearray(intact)
        mutated[rng.randrange(len(intact))] ^= rng.randrange(1, 256)
        path.write_bytes(mutated[: rng.choice([None, rng.randrange(len(intact))])])
        with pytest.raises((BackupDamage, UnsupportedFormat)):
            read_ends(Directory(str(location)))
    path.write_bytes(intact[:-2])
    [shorter] = list_periods(location)
    assert (shorter.moments, shorter.to_ms < period.to_ms) == (period.moments, True)
    assert "ends/all is damaged" in verify_backups(location).damaged_changes[0]
    prune_backups(location)
    assert verify_backups(location).ok


def test_changes_on_s3_are_read_at_once_with_one_request_each(s3):
    s3.load(GOLDEN_CHANGES)
    changes, repository = StoredChanges(open_objects(LOCATION)), Repository(open_objects(LOCATION))
    [window] = changes.windows(repository, [])
    moment = changes.moment(repository, window, window.to_ms, repository.ids[0])
    requests, together = [], threading.Barrier(len(moment.objects), timeout=30)
    s3.fault = lambda method, key: (together.wait(), requests.append(method))[1]
    ChangesReplay(changes, dict.fromkeys(window.keyspaces, moment), Spool()).load(window.keyspaces, b"", ignore)
    assert requests == ["GET"] * 4
