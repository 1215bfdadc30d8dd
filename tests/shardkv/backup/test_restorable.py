"""A backup that is reported as created can be restored: it is intact, in the right place, on a working server."""

import json
import sys
import threading
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from shardkv import ClusterMismatch, DiskFull, InvalidArgument, StorageError, StoreLocked
from shardkv.backup import list_periods, prune_backups, unlock_backups, verify_backups
from shardkv.backup.location import identity, series_ends
from shardkv.backup.location.changes_format import Stored
from shardkv.backup.location.repository import open_objects
from shardkv.backup.location.series_ends import EndsWriter, SeriesEnd, read_ends
from shardkv.backup.restoring.staging import Stagings
from shardkv.cli.admin.backup import backup
from shardkv.cli.main import main
from shardkv.topology.start_history import KnownStarts, starts_to_store
from tests.shardkv.backup.world import GOLDEN, contents, fill, flip, states
from tests.worlds import s3_mock
from tests.worlds.following import following
from tests.worlds.s3_mock import LOCATION


def run(*arguments):
    return CliRunner().invoke(backup, [*map(str, arguments)], catch_exceptions=False, standalone_mode=False)


def test_nothing_is_written_for_another_cluster_or_into_another_location(world, tmp_path):
    own, vault = world.admin.status().cluster_id, tmp_path / "vault"
    vault.mkdir()
    create = ["create", vault, "--router", world.addresses[0], "--cluster-id"]
    with pytest.raises(StorageError, match="Mount its disk"):
        run(*create, own, "--location-id", "0" * 16)
    with pytest.raises(StorageError, match="Mount its disk"):
        world.admin.follow_backup(vault, location_id="0" * 16, stop=threading.Event())
    with pytest.raises(ClusterMismatch):
        run(*create, "another")
    assert not [*vault.iterdir()]
    id = identity.ensure_location_id(open_objects(vault))
    assert identity.ensure_location_id(open_objects(vault)) == id
    run(*create, own, "--location-id", id)
    assert states(vault) == ["complete"]


def test_the_id_of_a_location_in_format_1(tmp_path):
    (tmp_path / identity.NAME).write_text("shardkv-location 1\n0123456789abcdef\n")
    assert identity.read_location_id(open_objects(tmp_path)) == "0123456789abcdef"
    (tmp_path / identity.NAME).write_text("shardkv-location 1\n0123")
    with pytest.raises(StorageError, match="damaged"):
        identity.read_location_id(open_objects(tmp_path))


def test_a_damaged_backup_is_created_again_and_reported_until_one_is_good(world, tmp_path, monkeypatch):
    def create_and_damage(admin, *arguments, **options):
        made = create(admin, *arguments, **options)
        assert len(damaged) < 2, "It is repeated only once."
        damaged.append(flip(max(tmp_path.rglob("*.sst"), key=lambda path: path.stat().st_size)))
        return made

    repair = ["verify", tmp_path, "--repair", "--router", world.addresses[0]]
    fill(world, "default")
    create, damaged = type(world.admin).create_backup, []
    with monkeypatch.context() as patches:
        patches.setattr(type(world.admin), "create_backup", create_and_damage)
        world.admin.create_backup(tmp_path)
        assert run(*repair).return_value == 1
    status = world.admin.status()
    assert status.last_backup.is_damaged and "backup_damaged" in [each.code for each in status.findings]
    assert run(*repair).return_value == 0
    assert not world.admin.status().last_backup.is_damaged and states(tmp_path) == ["complete"] * 3
    assert run(*repair).return_value == 0 and len(states(tmp_path)) == 3


def fill_up(s3):
    """Refuse each write for as long as the first backup is there."""
    s3.code = "XMinioAdminBucketQuotaExceeded"
    s3.fault = lambda method, key: 400 if method == "PUT" and s3.names("kv/backups/000001") else None


def lease(**fields):
    return json.dumps({"host": "there", "pid": 7, "pid_space": "", "token": "t"} | fields).encode()


def test_a_full_bucket_is_pruned_with_the_option_that_the_error_names(s3):
    s3.load(GOLDEN)
    fill_up(s3)
    with pytest.raises(DiskFull, match="--without-lock"):
        prune_backups(LOCATION, keep=1)
    s3.put("kv/lock", lease())
    with pytest.raises(StoreLocked):
        prune_backups(LOCATION, keep=1, without_lock=True)
    del s3.objects["kv/lock"]
    first = s3.names("kv/backups/000001")[0].split("/")[2]
    s3.put(reader := f"kv/readers/{first}.00", lease())
    assert prune_backups(LOCATION, keep=1, without_lock=True).spared == [first]
    del s3.objects[reader]
    assert prune_backups(LOCATION, keep=1, without_lock=True).removed == [first]
    assert verify_backups(LOCATION).ok and "kv/lock" not in s3.objects


def test_a_prune_that_may_not_delete_leaves_each_backup_usable(s3):
    s3.load(GOLDEN)
    s3.fault = lambda method, key: 403 if method == "DELETE" else None
    with pytest.raises(StorageError):
        prune_backups(LOCATION, keep=1)
    assert states(LOCATION) == ["complete"] * 2


def test_only_a_prune_of_the_last_backup_needs_yes(golden):
    prune = ["backup", "prune", str(golden)]
    assert main([*prune, "--keep", "1"]) == 0
    assert main([*prune, "--id", "2"]) == 2 and states(golden) == ["complete"]
    assert main([*prune, "--id", "2", "--yes"]) == 0 and not states(golden)


def test_unlock_names_the_holder_and_can_be_cancelled(s3):
    def decline(holder, may_run):
        raise InterruptedError(holder, may_run)

    s3.put("kv/follow.lock", lease())
    with pytest.raises(InterruptedError, match=r"backup follow.*process 7 on there.*True"):
        unlock_backups(LOCATION, on_holder=decline)
    assert main(["backup", "unlock", LOCATION]) == 2
    assert s3.objects and "process 7 on there" in run("unlock", LOCATION, "--yes").output and not s3.objects


@pytest.mark.parametrize("lack", ["", "ranges", "conditions", "listing", "delete"])
def test_the_server_of_a_new_location_is_tried(s3, monkeypatch, lack):
    def result(handler, method, key, query, body):
        for name in {"ranges": ["Range"], "conditions": ["If-Match", "If-None-Match"]}.get(lack, ()):
            del handler.headers[name]
        return real(handler, method, key, query, body)

    real = s3_mock._Handler.result
    monkeypatch.setattr(s3_mock._Handler, "result", result)
    s3.fault = lambda method, key: 403 if (method, lack) == ("DELETE", "delete") else None
    if lack == "listing":
        s3.names = lambda prefix: []
    if lack == "ranges":
        with pytest.raises(StorageError, match="could not be read back"):
            open_objects(LOCATION).try_server()
    else:
        words = {"conditions": "ignores conditional puts", "listing": "does not list", "delete": "refuses a delete"}
        assert [words[lack] in each for each in open_objects(LOCATION).try_server()] == [True] * bool(lack)
    assert bool(s3.objects) == (lack == "delete")


def test_only_the_first_backup_tries_the_server(world, s3):
    tried = []
    s3.fault = lambda method, key: tried.append(key) if method == "PUT" and "/clock." in key else None
    world.admin.create_backup(LOCATION)
    assert len({*tried}) == 1
    world.admin.create_backup(LOCATION)
    assert len({*tried}) == 1


def test_an_endpoint_for_virtual_hosts_must_name_the_bucket(s3, monkeypatch):
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
    with pytest.raises(InvalidArgument, match="does not name bucket"):
        open_objects(LOCATION)
    s3.load(GOLDEN)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{s3.server_port}/bucket")
    assert states(LOCATION) == ["complete"] * 2


def end_number(number):
    return [SeriesEnd(Stored("000001-20270101T000000Z.1", number).name, "")]


@pytest.mark.parametrize("may_delete", [True, False])
def test_rotated_ends_are_always_current_and_no_name_is_rewritten_without_bound(s3, monkeypatch, may_delete):
    def note(method, key):
        written.extend([key] * (method == "PUT"))
        return 403 if method == "DELETE" and not may_delete else None

    monkeypatch.setattr(series_ends, "REWRITES_MAX", 3)
    reader, written, s3.fault, number = open_objects(LOCATION), [], note, 0
    for rotates, moments in ((False, 1), (True, 11), (True, 1), (False, 1)):
        read_ends(objects := open_objects(LOCATION))
        writer = EndsWriter(objects, rotates=rotates)
        for _ in range(moments):
            writer.write(current := end_number(number := number + 1))
            assert read_ends(reader) == current
    assert max(map(written.count, written)) <= 3 + 2
    assert not may_delete or s3.names("") == ["kv/ends/all"]


@pytest.mark.parametrize("listed", [0, 2])
def test_changes_that_a_listing_omits_are_found_from_their_end(s3, listed):
    def is_listed(name):
        return not (stored := Stored.parse(name.removeprefix("kv/"))) or stored.number <= listed

    s3.load(GOLDEN.with_name("changes-2"))
    periods, last = (
        list_periods(LOCATION),
        max((end.stored for end in read_ends(open_objects(LOCATION))), key=lambda each: each.number),
    )
    s3.names = lambda prefix: sorted(name for name in s3.objects if name.startswith(prefix) and is_listed(name))
    assert last.number > listed and list_periods(LOCATION) == periods and verify_backups(LOCATION).ok
    del s3.objects[f"kv/{last.name}"]
    assert "are missing" in " ".join(verify_backups(LOCATION).damaged_changes)


def test_a_prefix_that_the_backup_lacks_is_reported_before_its_keys_are_deleted(world, tmp_path):
    def cancel(progress):
        if "deletes all its current keys" in progress.warning:
            raise InterruptedError

    world.admin.create_backup(tmp_path)
    with world.client() as db:
        db.put("new", "x")
        with pytest.raises(InterruptedError):
            world.admin.restore_backup(tmp_path, prefix="n", on_progress=cancel)
        assert db.get("new")


def test_the_wait_before_a_backup_can_ignore_an_abandoned_restore(world, tmp_path, monkeypatch):
    fill(world, "default")
    world.admin.create_backup(tmp_path)
    monkeypatch.setattr(Stagings, "_upload", Mock(side_effect=StorageError("Interrupted.")))
    with pytest.raises(StorageError):
        world.admin.restore_backup(tmp_path, keyspace="default", as_name="copy")
    status = world.admin.wait_ready(timeout=60, ignore_restores=True)
    assert [each.state for each in status.keyspaces if each.name.startswith("restore-")] == ["being made"]


@pytest.fixture
def answer(monkeypatch):
    """Return a function that runs a command on a terminal with one answer per question, and returns its exit code."""

    def run_answering(answers, *arguments):
        left = [*answers]
        for stream in (sys.stdin, sys.stderr):
            monkeypatch.setattr(stream, "isatty", lambda: True)
        monkeypatch.setattr("click.confirm", lambda *_, **__: left.pop(0))
        code = main([*map(str, arguments)])
        assert not left
        return code

    return run_answering


def test_a_terminal_asks_only_before_the_last_backup_is_pruned(golden, answer):
    assert answer([], "backup", "prune", golden, "--id", "1") == 0
    assert answer([], "backup", "prune", golden, "--id", "2", "--dry-run") == 0
    assert answer([False], "backup", "prune", golden, "--id", "2") == 1 and states(golden) == ["complete"]
    assert answer([True], "backup", "prune", golden, "--id", "2") == 0 and not states(golden)


def test_a_terminal_asks_before_unlock_ends_a_holder_that_may_run(s3, answer, monkeypatch):
    s3.put("kv/follow.lock", lease())
    assert answer([False], "backup", "unlock", LOCATION) == 1 and s3.objects
    assert answer([True], "backup", "unlock", LOCATION) == 0 and not s3.objects
    s3.put("kv/follow.lock", lease())
    assert answer([], "backup", "unlock", LOCATION, "--yes") == 0 and not s3.objects
    s3.put("kv/follow.lock", lease())
    monkeypatch.setattr("shardkv.backup.location.s3_lease.Holder.is_alive", False)
    assert answer([], "backup", "unlock", LOCATION) == 0 and not s3.objects


def test_a_terminal_asks_again_before_a_restore_deletes_all_keys_of_a_prefix(world, tmp_path, answer):
    restore = ["--router", world.addresses[0], "backup", "restore", tmp_path, "--prefix", "n", "--quiet"]
    world.admin.create_backup(tmp_path)
    with world.client() as db:
        db.put("new", "x")
        assert answer([True, False], *restore) == 1 and db.get("new")
        assert answer([True, True], *restore) == 0 and not db.get("new")


def back_up_as_clone(world, location, monkeypatch):
    def other_starts(topology):
        own = starts_to_store(topology)
        return KnownStarts(own.revision, {name: [(starts[-1][0], "clone", 0)] for name, starts in own.nodes.items()})

    with monkeypatch.context() as patches:
        patches.setattr("shardkv.backup.create.starts_to_store", other_starts)
        return world.admin.create_backup(location).id


def test_create_and_restore_warn_of_the_backup_of_a_clone(world, tmp_path, monkeypatch):
    def warns_of(id):
        restored = world.admin.restore_backup(tmp_path, id, replace=True)
        return any("another history" in each.text for each in restored.remedies)

    clone = back_up_as_clone(world, tmp_path, monkeypatch)
    own = world.admin.create_backup(tmp_path)
    assert any(clone in each and "another history" in each for each in own.warnings)
    assert not world.admin.create_backup(tmp_path).warnings
    assert warns_of(clone) and not warns_of(own.id)


def test_no_moment_builds_on_the_backup_of_a_clone(world, tmp_path, monkeypatch):
    with following(world, tmp_path) as moment, world.client() as db:
        [own] = {end.backup for end in read_ends(open_objects(tmp_path))}
        back_up_as_clone(world, tmp_path, monkeypatch)
        db.put("later", "x")
        moment(), moment()
        assert {end.backup for end in read_ends(open_objects(tmp_path))} == {own}
        later = world.admin.create_backup(tmp_path).id
        moment(), moment()
    prune_backups(tmp_path, ids=[later])
    assert world.admin.restore_backup(tmp_path, at="latest", keyspace="default", as_name="copy").id == own
    assert contents(world, "copy") == contents(world, "default")
