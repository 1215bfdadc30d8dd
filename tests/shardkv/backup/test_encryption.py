"""Encrypted locations, in a directory and on S3."""

import json
import os
import shutil
import subprocess

import pytest

from shardkv.backup import list_backups, list_periods, prune_backups, unlock_backups, verify_backups
from shardkv.backup.location.changes_format import FOLLOW_LOCK
from shardkv.backup.location.format import LOCK, MARKER
from shardkv.backup.location.key_file import KEY_VARIABLE, with_key
from shardkv.backup.location.repository import Repository, open_objects, open_storage
from shardkv.backup.transfer import ignore
from shardkv.base import extras
from shardkv.cli.main import main
from shardkv.errors import InvalidArgument, ShardKVError, StorageError, StoreLocked
from tests.shardkv.backup.make_golden import as_json
from tests.shardkv.backup.world import GOLDEN, GOLDEN_KEY, contents, files, fill, flip, killed_at, states, write_key
from tests.worlds.following import following, restored
from tests.worlds.s3_mock import LOCATION

GOLDEN_ENCRYPTED = GOLDEN.with_name("encrypted-1")
KINDS = ["backups/000002-*/manifest.enc", "backups/000002-*/*.dump.enc", "tables/*/*", "changes/*/*", "ends/all.enc"]


@pytest.fixture
def key(tmp_path):
    return write_key(tmp_path / "key")


@pytest.fixture
def encrypted(tmp_path):
    """A copy of the golden location."""
    return shutil.copytree(GOLDEN_ENCRYPTED, tmp_path / "encrypted")


@pytest.fixture(params=["directory", "s3"])
def place(request, tmp_path):
    """An empty location, and a function that returns its objects as they are stored."""
    if request.param == "s3":
        objects = request.getfixturevalue("s3").objects
        return LOCATION, lambda: {name.removeprefix("kv/"): data for name, (data, _) in objects.items()}
    location = tmp_path / "backups"
    return location, lambda: {str(path.relative_to(location)): path.read_bytes() for path in files(location)}


def snapshot(location):
    return {path: path.is_file() and path.read_bytes() for path in location.rglob("*")}


def plain_objects(stored):
    """Return the names of all that is neither encrypted nor meant to be readable."""
    start = stored[MARKER]
    return [
        name
        for name, data in stored.items()
        if not (name.endswith(".enc") and (not data or data.startswith(start)))
        and name.removesuffix(".enc") not in (MARKER, LOCK, FOLLOW_LOCK)
    ]


def test_the_golden_location_is_restored_exactly(world, key):
    at, keyspaces = max(json.loads(GOLDEN_ENCRYPTED.with_suffix(".json").read_text()).items())
    world.admin.restore_backup(GOLDEN_ENCRYPTED, at=at, replace=True, replicas=1, key_file=key)
    assert {name: as_json(contents(world, name)) for name in keyspaces} == keyspaces


@pytest.mark.long
def test_all_commands_work_and_store_nothing_readable(world, place, key, monkeypatch):
    location, stored = place
    secret = os.urandom(40)  # compression leaves it as it is
    fill(world, "default", rows=3, size=3_000_000)  # S3 gets such a table in parts
    with world.client(timeout=60) as db:
        db.put("in a table", secret)
        world.admin.compact()
        db.put("in a dump", secret)
        with following(world, location, key_file=key) as moment:
            db.put("in the changes", secret)
            early, rows = moment(), contents(world, "default")
        monkeypatch.setenv(KEY_VARIABLE, str(key))
        with following(world, location) as moment:
            assert states(location) == ["complete"]  # it has continued
            db.delete("in a table")
            backup = world.admin.create_backup(location)
            late = moment()
    assert backup.copied_bytes < backup.bytes / 10
    assert plain_objects(stored()) == []
    revealing = (secret, b"default", backup.cluster_id.encode(), GOLDEN_KEY.encode(), bytes.fromhex(GOLDEN_KEY))
    assert [name for name, data in stored().items() if any(each in name.encode() + data for each in revealing)] == []
    assert restored(world, location, early) == rows
    pruned = prune_backups(location, keep=1)
    assert pruned.kept == [backup.id] and pruned.changes_bytes
    assert not [name for name in stored() if "/000001-" in name and not name.startswith("changes/")]
    assert verify_backups(location).ok
    assert restored(world, location, late) == contents(world, "default")


@pytest.mark.parametrize("harm", ["changed", "cut", "emptied", "swapped", "decrypted"])
@pytest.mark.parametrize("kind", KINDS)
def test_verify_names_an_object_that_was_tampered_with(encrypted, key, kind, harm):
    path = min(encrypted.glob(kind))
    name = str(path.relative_to(encrypted)).removesuffix(".enc")
    if harm == "changed":
        flip(path)
    elif harm == "swapped":
        shutil.copy(min(encrypted.glob("backups/000001-*/manifest.enc")), path)
    elif harm == "decrypted":
        path.write_bytes(b"".join(open_objects(with_key(encrypted, key)).read(name)))
    else:
        os.truncate(path, path.stat().st_size - 1 if harm == "cut" else 0)
    result = verify_backups(encrypted, key_file=key)
    assert not result.ok
    assert name in str(
        [*result.damaged_changes, *(each.problems for each in result.backups if each.state == "damaged")]
    )


@pytest.mark.long
@pytest.mark.parametrize("kind", ["tables/*/*", "backups/*/*.dump.enc", "changes/*/000000005-*"])
def test_a_restore_from_swapped_objects_replaces_nothing(world, encrypted, key, kind):
    paths = sorted(encrypted.glob(kind))
    for path, data in zip(paths, [path.read_bytes() for path in [*paths[1:], paths[0]]], strict=True):
        path.write_bytes(data)
    at = max(json.loads(GOLDEN_ENCRYPTED.with_suffix(".json").read_text()))
    newest = max(path.name for path in (encrypted / "backups").iterdir())
    with pytest.raises(ShardKVError, match=r"is damaged|bytes instead of"):
        world.admin.restore_backup(encrypted, key_file=key, **({"at": at} if "changes" in kind else {"id": newest}))
    assert not {"hashed", "ranged"} & {each.name for each in world.admin.keyspaces()}


def test_a_backup_of_another_location_with_the_same_key_is_refused(world, encrypted, key, tmp_path):
    other = tmp_path / "other"
    id = world.admin.create_backup(other, key_file=key).id
    shutil.copytree(other / "backups" / id, encrypted / "backups" / id)
    with pytest.raises(StorageError, match="not encrypted for this location"):
        world.admin.restore_backup(encrypted, id, key_file=key)


@pytest.mark.parametrize("command", ["create", "follow", "list", "verify", "prune", "restore"])
def test_a_key_that_does_not_fit_is_explained_and_changes_nothing(
    world, encrypted, golden, key, capsys, monkeypatch, command
):
    wrong = write_key(key.with_name("wrong"), "ab" * 32)
    monkeypatch.setenv("SHARDKV_ROUTER", world.addresses[0])
    for location, options, reason in [
        (encrypted, [], "is encrypted, but no key was given. Pass its key with --key-file"),
        (encrypted, ["--key-file", str(wrong)], f"is encrypted with another key than that in {wrong}."),
        (golden, ["--key-file", str(key)], "has backups that are not encrypted"),
    ]:
        before = snapshot(location)
        assert main(["backup", command, str(location), *options]) == 2
        printed = "".join(capsys.readouterr())
        assert f"{location} {reason}" in printed
        assert GOLDEN_KEY[:16] not in printed and "abababab" not in printed
        assert snapshot(location) == before


@pytest.mark.parametrize(("command", "code"), [("list", 0), ("prune --wait 0.3", 3), ("create --wait 0.3", 3)])
def test_a_key_from_a_pipe_lasts_for_the_whole_command(world, encrypted, key, monkeypatch, command, code):
    reading, writing = os.pipe()
    os.write(writing, GOLDEN_KEY.encode())
    os.close(writing)
    monkeypatch.setenv("SHARDKV_ROUTER", world.addresses[0])
    words = ["backup", *command.split(), str(encrypted)]
    with open(reading), open_objects(with_key(encrypted, key)).locked():
        assert main([*words, "--key-file", f"/dev/fd/{reading}"]) == code


def test_the_missing_extra_is_named(key, tmp_path, monkeypatch):
    monkeypatch.setitem(extras.EXTRAS, "encryption", ["not_installed"])
    with pytest.raises(InvalidArgument, match=r"pip install .*\[encryption\]"):
        list_backups(tmp_path / "backups", key_file=key)


@pytest.mark.parametrize("state", ["missing", "damaged"])
def test_a_lost_marker_is_put_back_as_advised(encrypted, key, state):
    marker = encrypted / MARKER
    marker.unlink() if state == "missing" else flip(marker)
    before = snapshot(encrypted)
    for call in (verify_backups, prune_backups):
        with pytest.raises(StorageError, match=rf"{MARKER} is {state}.*manifest.enc.*head -n 1"):
            call(encrypted, key_file=key)
    assert snapshot(encrypted) == before
    marker.write_bytes(subprocess.check_output(["head", "-n", "1", min(encrypted.glob("backups/*/manifest.enc"))]))
    assert verify_backups(encrypted, key_file=key).ok
    assert list_periods(encrypted, key_file=key)


def test_the_plain_locks_are_barred_and_a_copy_is_barred_again(place, key):
    location, _ = place
    storage, objects = open_storage(location, ignore), open_objects(with_key(location, key))

    def check_barred():
        with objects.locked():
            pass
        assert not unlock_backups(location)
        for name in (LOCK, FOLLOW_LOCK):
            with pytest.raises(StorageError, match=r"Is a directory|location is encrypted"), storage.locked(name):
                pass

    check_barred()
    if location == LOCATION:
        storage.delete([LOCK, FOLLOW_LOCK])
    else:
        (location / FOLLOW_LOCK).rmdir()  # some tools skip empty directories
        (location / LOCK).rmdir()
        (location / LOCK).touch()  # a copy from S3 has a file
    check_barred()


def test_unlock_needs_no_key(s3, key):
    with open_objects(with_key(LOCATION, key)).locked() as check:
        assert unlock_backups(LOCATION)
        with pytest.raises(StoreLocked):
            check()


def test_a_plain_command_that_comes_first_keeps_the_location(place, key):
    location, stored = place
    objects, plain = open_objects(with_key(location, key)), open_objects(location)
    with plain.locked(FOLLOW_LOCK), pytest.raises(StoreLocked), objects.locked():
        pass
    plain.write("backups/000001-20270101T000000Z/started", [])
    with pytest.raises(InvalidArgument, match="not encrypted"), objects.locked():
        pass
    with plain.locked(), plain.locked(FOLLOW_LOCK):
        assert MARKER not in stored()


def test_two_commands_that_start_together_agree_on_the_location(place, key):
    location, _ = place
    one, other = (open_objects(with_key(location, key)) for _ in range(2))
    with one.locked():
        one.write("ends/all", [b"written"])
    with other.locked():
        assert other.read_whole("ends/all", 7) == b"written"


def test_plain_backups_are_reported_and_never_used(encrypted, key):
    ids, reports = [each.id for each in list_backups(encrypted, key_file=key)], []
    shutil.copytree(GOLDEN, encrypted, dirs_exist_ok=True)
    assert [each.id for each in verify_backups(encrypted, key_file=key, on_progress=reports.append).backups] == ids
    assert "is not encrypted, and is ignored" in reports[0].warning


def test_prune_spares_what_is_being_read_and_deletes_unfinished_files(encrypted, key):
    repository = Repository(open_objects(with_key(encrypted, key)))
    part = min(encrypted.glob("tables/*")) / "99-ab.sst.enc.part"
    part.write_bytes(b"unfinished")
    with repository.held(repository.ids[0]):
        assert prune_backups(encrypted, keep=1, key_file=key).spared == repository.ids[:1]
    assert not part.exists()
    assert prune_backups(encrypted, keep=1, key_file=key).removed == repository.ids[:1]
    assert verify_backups(encrypted, key_file=key).ok


@pytest.mark.long
def test_a_first_backup_that_is_killed_is_continued(world, key, tmp_path):
    fill(world, "default")
    for step in (1, 2, 3, 9):
        location = tmp_path / str(step)
        assert killed_at(step, world, "create", location, "--key-file", key)
        world.admin.create_backup(location, key_file=key)
        prune_backups(location, key_file=key)
        assert [each.state for each in verify_backups(location, key_file=key).backups] == ["complete"]
