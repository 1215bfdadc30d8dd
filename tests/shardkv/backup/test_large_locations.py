"""What long backups need: progress with the time left, verification in shares, and a change of the key."""

import json
import re
import shutil
from contextlib import ExitStack
from datetime import date, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.backup import Progress, list_backups, list_periods, verify_backups
from shardkv.backup.location.objects import Directory
from shardkv.cli import progress
from shardkv.cli.admin import backup_options, backup_progress
from shardkv.cli.main import main
from shardkv.errors import InvalidArgument, StoreLocked
from tests.shardkv.backup.world import GOLDEN, GOLDEN_CHANGES, GOLDEN_KEY, contents, write_key
from tests.worlds.following import following


@pytest.mark.parametrize("quiet", [False, True])
def test_each_phase_shows_bytes_the_rate_and_the_time_left(monkeypatch, capsys, quiet):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    with backup_progress.BackupProgress(quiet=quiet, has_bar=True) as show:
        for phase in ("copying", "verifying", "replaying", "replicating", "comparing", "writing"):
            for done in (0, 20_000_000):
                clock.now += done / 2_000_000
                is_counted = phase in ("replicating", "comparing", "writing")
                show(
                    Progress(phase, 1, 2, bytes_done=done, bytes_total=10**8)
                    if is_counted
                    else Progress(phase, done, 10**8)
                )
    out, errors = capsys.readouterr()
    assert not out
    assert errors.count("20.0 MB of 100.0 MB, 80.0 MB left, 2.0 MB/s, 40 s left") == (0 if quiet else 6)
    assert bool(errors) != quiet


def test_the_shares_together_read_each_file_once(monkeypatch):
    def files_read(**options):
        del names[:]
        assert verify_backups(location, **options).ok
        return sorted(name for name in names if name.endswith((".sst", ".dump")))

    names, location, read = [], GOLDEN_CHANGES.with_name("changes-2"), Directory.read
    monkeypatch.setattr(Directory, "read", lambda self, name: names.append(name) or read(self, name))
    shares = [files_read(share=(number, 3)) for number in (1, 2, 3)]
    assert sorted(name for share in shares for name in share) == files_read()
    assert all(len(share) < len(files_read()) for share in shares)


@pytest.mark.parametrize("pattern", ["tables/*/*", "changes/*/000000003*"])
def test_one_share_finds_damage_and_the_later_ones_keep_reporting_it(tmp_path, pattern):
    def is_ok(number):
        return verify_backups(location, share=(number, 4)).ok

    found = []
    for number in range(1, 5):
        location = shutil.copytree(GOLDEN_CHANGES.with_name("changes-2"), tmp_path / str(number))
        path = min(location.glob(pattern))
        path.write_bytes(path.read_bytes()[:-1] + bytes([path.read_bytes()[-1] ^ 1]))
        if not is_ok(number):
            found.append(number)
            assert not is_ok(number % 4 + 1)
    assert len(found) == 1


def test_daily_shares_follow_the_date(monkeypatch, capsys):
    numbers = []
    for day in range(3):
        monkeypatch.setattr(
            backup_options, "date", SimpleNamespace(today=lambda day=day: date(2027, 2, 27) + timedelta(day))
        )
        assert main(["backup", "verify", str(GOLDEN), "--share", "daily/3", "--json"]) == 0
        numbers.append(json.loads(capsys.readouterr().out)["share"])
    assert sorted(numbers) == [[1, 3], [2, 3], [3, 3]]
    for words in (["0/3"], ["4/3"], ["1/0"], ["30"], ["1/3", "--quick"]):
        assert main(["backup", "verify", str(GOLDEN), "--share", *words]) == 2


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_key_that_was_saved_on_windows_is_accepted(tmp_path, encoding):
    key = write_key(tmp_path / "key")
    key.write_bytes(f"{GOLDEN_KEY}\r\n".encode(encoding))
    assert list_backups(GOLDEN.with_name("encrypted-1"), key_file=key)


def test_an_empty_key_variable_starts_no_plain_location(world, tmp_path, golden, monkeypatch):
    monkeypatch.setenv("SHARDKV_BACKUP_KEY_FILE", "")
    for start in (world.admin.create_backup, world.admin.follow_backup):
        with pytest.raises(InvalidArgument, match="SHARDKV_BACKUP_KEY_FILE is empty"):
            start(tmp_path / "new")
    assert not (tmp_path / "new").exists()
    assert not world.admin.create_backup(golden).warnings


@pytest.mark.long
def test_the_key_is_changed_as_the_guide_says_without_a_gap(world, tmp_path, monkeypatch):
    def run(line):
        words = line.partition("#")[0].split()[1:]
        assert main([*words, *["--router", world.addresses[0], "--yes"] * ("unfollow" in words)]) == 0

    guide = (Path(__file__).parents[3] / "docs" / "backup.md").read_text().partition("### Change the key")[2]
    new_key, follow, listing, unfollow = re.findall(r"^shardkv .*", guide.partition("\n## ")[0], re.M)
    monkeypatch.chdir(tmp_path)
    old = {"key_file": write_key(tmp_path / "backup.key")}
    new_location, _, new_key_file = follow.partition("#")[0].split()[3:]
    new, states = {"key_file": new_key_file}, []

    def store(moment, location, key):
        db.put("step", str(len(states)))
        states.append((moment(), location, key, contents(world, "default")))

    with world.client(timeout=60) as db, ExitStack() as old_follow:
        store(old_follow.enter_context(following(world, "vault", **old)), "vault", old)
        run(new_key)
        with following(world, new_location, **new) as moment:
            run(listing)
            with pytest.raises(StoreLocked):
                world.admin.unfollow_backup("vault", **old)
            old_follow.close()
            run(unfollow)
            store(moment, new_location, new)
            assert not [each.warning for each in moment.reports if each.warning]

    [before], [after] = list_periods("vault", **old), list_periods(new_location, **new)
    assert before.from_ms < after.from_ms <= before.to_ms < after.to_ms
    for at, location, key, expected in states:
        world.admin.restore_backup(location, at=at, as_name="copy", keyspace="default", replace=True, **key)
        assert contents(world, "copy") == expected
    with pytest.raises(InvalidArgument, match="has no changes of this cluster"):
        world.admin.unfollow_backup("typo")
    assert not Path("typo").exists()
