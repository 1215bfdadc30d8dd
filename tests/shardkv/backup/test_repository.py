"""List, verify, prune and unlock, on the golden backups."""

import hashlib
import itertools
import json
import random
import shutil

import pytest

from shardkv.backup import list_backups, prune_backups, unlock_backups, verify_backups
from shardkv.backup.location.format import BackupDamage, decode_manifest
from shardkv.backup.location.objects import Directory
from shardkv.cli.main import main
from shardkv.errors import InvalidArgument, StorageError, StoreLocked, UnsupportedFormat
from tests.shardkv.backup.world import GOLDEN, KINDS, MANIFEST, Interrupted, files, flip, states


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("harm", ["flipped", "shortened", "removed"])
def test_verify_finds_damage_to_each_kind_of_object(golden, kind, harm):
    assert verify_backups(golden).ok
    path = min(golden.glob(kind))
    {"flipped": flip, "shortened": lambda p: p.write_bytes(p.read_bytes()[:-1]), "removed": type(path).unlink}[harm](
        path
    )
    result = verify_backups(golden, "2")
    assert not result.ok
    if (kind, harm) != (MANIFEST, "removed"):
        assert str(path) in result.backups[0].problems[0]
    assert states(golden)[1] == ("incomplete" if (kind, harm) == (MANIFEST, "removed") else "damaged")
    assert verify_backups(golden, "1").ok == ("tables" not in kind)


def test_prune_deletes_only_its_own_unused_files(golden):
    store = min(golden.glob("tables/*"))
    foreign = {golden / "notes.txt", store / "notes.txt", min(golden.glob("backups/*")) / "notes.txt"}
    leftovers = {store / "000099-00000000.sst", store / "000098-00000000.sst.part"}
    for path in foreign | leftovers:
        path.write_text("x")
    before = files(golden)
    with pytest.raises(StorageError, match=r"1 table of no known backup.*--force"):
        prune_backups(golden, keep=1)
    plan = prune_backups(golden, keep=1, dry_run=True, force=True)
    assert files(golden) == before
    assert prune_backups(golden, keep=1, force=True) == plan
    assert files(golden) & (foreign | leftovers) == foreign
    assert [(each.id[:6], each.state) for each in verify_backups(golden).backups] == [("000002", "complete")]


@pytest.mark.parametrize("kind", KINDS[:2])
def test_prune_does_not_keep_a_damaged_backup_in_place_of_a_good_one(golden, kind):
    min(golden.glob(kind)).write_bytes(b"")
    with pytest.raises(StorageError, match="--id 000002"):
        prune_backups(golden, keep=1)
    assert states(golden) == ["complete", "damaged"]
    prune_backups(golden, ids=["2"])
    assert verify_backups(golden).ok


def test_a_prune_that_is_interrupted_at_any_step_is_finished_by_the_next(tmp_path, monkeypatch):
    def delete(self, names, delete=Directory.delete):
        for name in names:
            if next(steps) == last:
                raise Interrupted
            delete(self, [name])

    monkeypatch.setattr(Directory, "delete", delete)
    for last in itertools.count():
        location, steps = shutil.copytree(GOLDEN, tmp_path / str(last)), itertools.count()
        try:
            prune_backups(location, ids=["2"])
            break
        except Interrupted:
            assert verify_backups(location).ok
        prune_backups(location)
        assert states(location) == ["complete"]
    assert last > 3


def test_a_running_command_keeps_its_lock(golden):
    with Directory(str(golden)).locked() as check:
        for command in (prune_backups, unlock_backups):
            with pytest.raises(StoreLocked):
                command(golden)
        check()
        (golden / "lock").unlink()
        with pytest.raises(StoreLocked):
            check()
    assert not unlock_backups(golden)


def test_a_later_format_is_named_and_not_pruned(golden):
    path = min(golden.glob(MANIFEST))
    path.write_bytes(path.read_bytes().replace(b"backup 1 ", b"backup 2 "))
    assert states(golden) == ["complete", "unreadable"]
    assert "Upgrade" in list_backups(golden)[1].problems[0]
    with pytest.raises(UnsupportedFormat):
        prune_backups(golden, keep=1)


def test_any_manifest_is_decoded_or_reported():
    def decode(body):
        return decode_manifest(b"shardkv-backup 1 %s\n%s" % (hashlib.sha256(body).hexdigest().encode(), body), "here")

    rng, body, refused = random.Random(1), min(GOLDEN.glob(MANIFEST)).read_bytes().partition(b"\n")[2], 0
    for _ in range(1000):
        at = rng.randrange(len(body))
        try:
            decode(body[:at] + rng.randbytes(rng.randrange(3)) + body[at + rng.randrange(30) :])
        except BackupDamage:
            refused += 1
    assert refused > 500
    with pytest.raises(BackupDamage):
        decode(body.replace(b'"tables/', b'"../tables/'))


@pytest.mark.parametrize("location", ["", "gs://bucket", "s3://", "s3:/bucket", "a\0b"])
def test_other_locations_are_refused(location):
    with pytest.raises(InvalidArgument, match="s3://BUCKET"):
        list_backups(location)


def test_json_and_exit_codes(golden, capsys):
    for command, field in (("list", "backups"), ("verify", "ok"), ("prune", "kept")):
        assert main(["backup", command, str(golden), "--json"]) == 0
        assert json.loads(capsys.readouterr().out)[field]
    assert main(["backup", "prune", str(golden), "--keep", "0"]) == 2
    assert main(["backup", "verify", str(golden), "--id", "3"]) == 2
    assert main(["backup", "verify", str(golden / "typo")]) == 1
    assert main(["backup", "prune", str(golden / "typo")]) == 2
    assert not (golden / "typo").exists()
