"""What a location goes through when nobody watches it: lost files, damage, root, other clusters."""

import json
import os
import shutil
import sys
from contextlib import ExitStack

import msgspec
import pytest

from shardkv.backup import list_backups, prune_backups, verify_backups
from shardkv.backup.location import format
from shardkv.backup.location.objects import Directory
from shardkv.backup.location.repository import Repository
from shardkv.backup.transfer import Transfer
from shardkv.cli.admin.backup_progress import BackupProgress
from shardkv.cli.main import main
from shardkv.errors import DiskFull, InvalidArgument, StorageError
from tests.shardkv.backup.world import GOLDEN, Interrupted, cluster, contents, files, fill, flip, states

RECORDS = GOLDEN.with_name("records-1")
"""To be laid over GOLDEN: backup 1 is being deleted, 2 is complete with a marked dump, and 3 was interrupted."""


def refuse_writes(monkeypatch, error=StorageError):
    def write(*arguments):
        raise error("Cannot write.")

    monkeypatch.setattr(Directory, "write", write)


def test_the_golden_records_keep_their_meaning(golden):
    shutil.copytree(RECORDS, golden, dirs_exist_ok=True)
    assert states(golden) == ["incomplete", "damaged", "incomplete"]
    assert verify_backups(golden).ok
    assert [id[:6] for id in prune_backups(golden).removed] == ["000001", "000003"]
    assert states(golden) == ["complete"]


@pytest.mark.parametrize("has_records", [False, True])
@pytest.mark.parametrize("harm", ["moved", "linked"])
@pytest.mark.parametrize("part", ["backups", "backups/000002-*", "backups/000001-*/manifest"])
def test_prune_deletes_nothing_that_it_cannot_account_for(golden, tmp_path, part, harm, has_records):
    if has_records:
        prune_backups(golden)
    elif (part, harm) == ("backups/000002-*", "moved"):
        shutil.rmtree(min(golden.glob("backups/*")))  # without records, only tables of its own reveal a backup
    path = min(golden.glob(part))
    path.rename(tmp_path / "away")
    if harm == "linked":
        path.symlink_to(tmp_path / "away")
        assert verify_backups(golden).ok
    before = files(golden)
    with pytest.raises(StorageError, match="Nothing was deleted"):
        prune_backups(golden, keep=1)
    assert files(golden) == before


def test_a_lost_backup_is_reported_until_it_is_deleted_by_name(golden):
    prune_backups(golden)
    shutil.rmtree(max(golden.glob("backups/*")))
    assert states(golden) == ["complete", "damaged"]
    prune_backups(golden, ids=["2"])
    assert states(golden) == ["complete"]


def test_a_backup_does_not_hide_that_manifests_were_out_of_sight(world, golden, tmp_path):
    (golden / "backups").rename(tmp_path / "away")
    assert "no known backup" in world.admin.create_backup(golden).warnings[0]
    (golden / "records" / "000009-20270101T000000Z.open").touch()
    with pytest.raises(StorageError, match="no known backup"):
        prune_backups(golden)


def test_prune_works_on_a_full_disk(golden, monkeypatch):
    refuse_writes(monkeypatch, DiskFull)
    assert len(prune_backups(golden, keep=1).removed) == 1


def test_prune_spares_what_is_being_read_even_from_a_read_only_location(world, golden, monkeypatch):
    def prune(_):
        results.append(prune_backups(golden, keep=1))

    results = []
    refuse_writes(monkeypatch, DiskFull)
    assert len(verify_backups(golden, on_progress=lambda step: results or prune(step)).backups) == 2
    world.admin.restore_backup(golden, "1", keyspace="ranged", on_plan=prune)
    prune(None)
    assert [(len(each.spared), len(each.removed)) for each in results] == [(1, 0), (1, 0), (0, 1)]


def test_a_reader_that_comes_while_prune_decides_is_spared_or_refused(golden, monkeypatch):
    def write(self, name, chunks, write=Directory.write):
        if name.endswith(".deleting"):
            assert early.__enter__()
        write(self, name, chunks)
        if name.endswith(".deleting"):
            with late as exists:
                assert not exists

    one, other = (Repository(Directory(str(golden))) for _ in range(2))
    early, late = one.held(one.ids[0]), other.held(one.ids[0])
    monkeypatch.setattr(Directory, "write", write)
    assert prune_backups(golden, keep=1).spared == one.ids[:1]
    assert states(golden) == ["complete"] * 2


def test_an_unreadable_file_is_not_called_damaged(golden, monkeypatch, capsys):
    def read(self, name, read=Directory.read):
        if name.endswith(".dump"):
            raise StorageError("Input/output error.")
        return read(self, name)

    with monkeypatch.context() as patch:
        patch.setattr(Directory, "read", read)
        assert main(["backup", "verify", str(golden), "--quiet"]) == 3
        assert "damaged" not in capsys.readouterr().out
        assert states(golden) == ["complete", "unreadable"]
        with pytest.raises(StorageError, match="Nothing was deleted"):
            prune_backups(golden, keep=1)
    assert prune_backups(golden, keep=1).removed


@pytest.mark.parametrize(
    "finder",
    ["verify", *(pytest.param(each, marks=pytest.mark.long) for each in ("restore", "verify during the backup"))],
)
def test_the_next_backup_replaces_a_file_that_was_found_damaged(world, tmp_path, finder):
    def find(_=None):
        assert not verify_backups(tmp_path, "1").ok

    fill(world, "default")
    world.admin.create_backup(tmp_path)
    flip(min(tmp_path.glob("tables/*/*")))
    if finder == "verify":
        find()
    elif finder == "restore":
        with pytest.raises(StorageError, match="damaged"):
            world.admin.restore_backup(tmp_path, replace=True)
    once = iter([find] if "during" in finder else [])
    world.admin.create_backup(tmp_path, on_progress=lambda step: next(once, id)(step))
    assert states(tmp_path) == ["complete"] * 2
    assert verify_backups(tmp_path).ok


def test_damage_that_cannot_be_marked_asks_for_a_full_backup(golden, monkeypatch, capsys):
    flip(min(golden.glob("tables/*/*")))
    refuse_writes(monkeypatch)
    assert main(["backup", "verify", str(golden)]) == 1
    assert "create --full" in capsys.readouterr().err


def test_a_failed_backup_keeps_its_tables_and_the_next_checks_them(world, tmp_path, monkeypatch):
    def run(self, workers, run=Transfer.run):
        run(self, workers)
        raise Interrupted

    fill(world, "default")
    with monkeypatch.context() as patch, pytest.raises(Interrupted):
        patch.setattr(Transfer, "run", run)
        world.admin.create_backup(tmp_path)
    rotten, *others = sorted(tmp_path.glob("tables/*/*"))
    flip(rotten)
    made = world.admin.create_backup(tmp_path)
    assert others
    assert made.bytes - made.copied_bytes == sum(path.stat().st_size for path in others)
    world.admin.restore_backup(tmp_path, as_name="copy")
    assert contents(world, "copy") == contents(world, "default")


def test_what_root_writes_belongs_to_the_owner_of_the_location(world, tmp_path):
    if os.geteuid():
        pytest.skip("needs root")
    location, private = tmp_path / "location", tmp_path / "private"
    location.mkdir()
    os.chown(location, 65534, 65533)
    fill(world, "default")
    world.admin.create_backup(location)
    assert {(path.stat().st_uid, path.stat().st_gid) for path in location.rglob("*")} == {(65534, 65533)}
    private.mkdir()
    shutil.rmtree(location / "tables")
    (location / "tables").symlink_to(private)
    os.lchown(location / "tables", 65534, 65533)
    with pytest.raises(StorageError, match="link of another user"):
        world.admin.create_backup(location)
    assert not [*private.iterdir()]


@pytest.mark.parametrize("command", ["create", "prune"])
def test_a_command_can_wait_for_the_lock(world, golden, capsys, monkeypatch, command):
    def run(*options):
        return main(["backup", command, str(golden), *options])

    monkeypatch.setenv("SHARDKV_ROUTER", world.addresses[0])
    with ExitStack() as lock:
        lock.enter_context(Directory(str(golden)).locked())
        assert (run(), run("--wait", "0.1"), run("--wait", "-1")) == (3, 3, 2)
        assert capsys.readouterr().err.count("Waiting for up to") <= 1
        monkeypatch.setattr(BackupProgress, "print", lambda _, text: "Waiting for up to" in text and lock.close())
        assert run("--wait", "1m") == 0


def test_a_new_location_is_announced_and_quiet_prints_only_warnings(world, tmp_path, capsys, monkeypatch):
    def run(*words):
        assert main(["backup", *words]) == 0
        return capsys.readouterr()

    monkeypatch.setenv("SHARDKV_ROUTER", world.addresses[0])
    monkeypatch.chdir(tmp_path)
    assert f"new backup location in {tmp_path}/here" in run("create", "here").err
    assert "new backup location" not in run("create", "here").err
    for words in (["create"], ["verify"], ["prune", "--keep", "1"], ["restore", "--replace", "--yes"]):
        assert run(*words, "quiet", "--quiet") == ("", "")
    assert "not mounted" in run("create", "nas/daily", "--quiet").err
    assert "not mounted" in json.loads(run("create", "other/daily", "--json").out)["warnings"][0]


@pytest.mark.parametrize("text", ["ada@nas:backups", "remote:bucket", "s3:bucket", "\\\\nas\\share", "[::1]:x"])
def test_the_address_of_another_tool_starts_no_local_location(three_nodes, text, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for start in (three_nodes.admin.create_backup, three_nodes.admin.follow_backup):
        with pytest.raises(InvalidArgument, match="remote address"):
            start(text)
    assert not os.listdir()
    shutil.copytree(GOLDEN, text)
    three_nodes.admin.create_backup(text)


def rewrite(location, number, **changes):
    [path] = location.glob(f"backups/{number:06d}-*/manifest")
    manifest = format.decode_manifest(path.read_bytes(), "")
    path.write_bytes(format.encode_manifest(msgspec.structs.replace(manifest, **changes)))


def test_without_an_id_only_a_probably_wrong_backup_is_refused(world, golden):
    def chosen():
        with pytest.raises(Interrupted) as stopped:
            world.admin.restore_backup(golden, replace=True, on_plan=stop)
        return format.number_of(stopped.value.args[0].backup.id)

    def stop(plan):
        raise Interrupted(plan)

    assert chosen() == 2
    own = world.admin.create_backup(golden)
    assert chosen() == 2
    world.admin.create_keyspace("hashed", shards=1)
    with world.client(keyspace="hashed") as db:
        db.put("to be replaced", "x")
    with pytest.raises(InvalidArgument, match=f"(?s)is empty.*--id 000002.*--id {own.id} +this cluster"):
        chosen()
    prune_backups(golden, ids=["3"])
    rewrite(golden, 1, cluster_id=own.cluster_id)
    with pytest.raises(InvalidArgument, match="has its own"):
        chosen()
    rewrite(golden, 2, cluster_id=own.cluster_id, keyspaces=[])
    assert chosen() == 2


def test_replace_names_its_target_first_and_asks(world, capsys, monkeypatch):
    command = ["--router", world.addresses[0], "backup", "restore", str(GOLDEN), "--keyspace", "ranged"]
    command += ["--as", "default", "--replace"]
    with monkeypatch.context() as patch:
        for stream in (sys.stdin, sys.stderr):
            patch.setattr(stream, "isatty", lambda: True)
        patch.setattr("click.confirm", lambda *_, **__: False)
        assert main([*command, "--quiet"]) == 1
    assert [each.name for each in world.admin.keyspaces() if each.state != "being dropped"] == ["default"]
    assert not contents(world, "default")
    capsys.readouterr()
    assert main(command) == 2 and not contents(world, "default")
    assert main([*command, "--yes"]) == 0
    said = capsys.readouterr().err
    assert all(word in said for word in (world.addresses[0], list_backups(GOLDEN)[1].id, "data of: default"))


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 3])
def test_a_damaged_table_on_a_primary_is_taken_from_a_follower(tmp_path, replicas):
    with cluster(tmp_path / "cluster", 3) as world:
        world.admin.create_keyspace("data", shards=2, replicas=replicas)
        fill(world, "data")
        expected, primary = contents(world, "data"), world.admin.shards("data")[0].node
        for path in world.directory.glob(f"{primary}/store/tables/*.sst"):
            flip(path)
        if replicas == 1:
            with pytest.raises(StorageError, match=f"on node {primary} is unusable"):
                world.admin.create_backup(tmp_path / "backups")
            return
        assert primary in world.admin.create_backup(tmp_path / "backups").warnings[0]
        world.admin.restore_backup(tmp_path / "backups", keyspace="data", as_name="copy", replicas=1)
        assert contents(world, "copy") == expected


def test_a_table_that_is_lost_after_its_copy_is_copied_again(world, tmp_path, monkeypatch):
    """As when a prune that had stalled, and lost its lock, sends one more delete."""

    def run(self, workers, run=Transfer.run):
        run(self, workers)
        if not lost:
            lost.append(min(tmp_path.glob("tables/*/*")))
            lost[0].unlink()

    lost = []
    fill(world, "default")
    with monkeypatch.context() as patch:
        patch.setattr(Transfer, "run", run)
        world.admin.create_backup(tmp_path)
    assert states(tmp_path) == ["complete"]


def test_verify_does_not_take_a_location_that_vanished_for_a_pruned_backup(golden, tmp_path, monkeypatch):
    def run(self, workers, run=Transfer.run):
        run(self, workers)
        if golden.exists():
            golden.rename(tmp_path / "unmounted")

    monkeypatch.setattr(Transfer, "run", run)
    result = verify_backups(golden)
    assert (result.ok, len(result.backups)) == (False, 2)


def test_an_unreadable_older_manifest_stops_only_a_restore_that_replaces(world, monkeypatch):
    def read(self, name, read=Directory.read):
        if name.startswith("backups/000001"):
            raise StorageError("Input/output error.")
        return read(self, name)

    monkeypatch.setattr(Directory, "read", read)
    fill(world, "default", rows=1)
    with pytest.raises(StorageError, match="--id 000002"):
        world.admin.restore_backup(GOLDEN, keyspace="ranged", as_name="default", replace=True)
    assert world.admin.restore_backup(GOLDEN, keyspace="ranged").id.startswith("000002")


@pytest.mark.parametrize("harm", ["table", "unmarked table", "lost manifest", "damaged manifest"])
def test_verify_advises_only_a_step_that_works(golden, monkeypatch, capsys, harm):
    prune_backups(golden)
    path = min(golden.glob("tables/*/*" if "table" in harm else "backups/*/manifest"))
    path.unlink() if harm == "lost manifest" else flip(path)
    if harm == "unmarked table":
        refuse_writes(monkeypatch)
    assert main(["backup", "verify", str(golden)]) == 1
    said = "".join(capsys.readouterr())
    assert (f"`shardkv backup create {golden}`" in said) == (harm == "table")
    assert (f"prune --id {path.parent.name}" in said) == ("manifest" in harm)
