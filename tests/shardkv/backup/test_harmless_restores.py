"""A restore checks its room and limits first, reads only what it needs, and leaves tables and queues working."""

import os
import threading
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shardkv.backup.location.format import SavedShard, SavedTable
from shardkv.backup.location.repository import Repository, open_objects
from shardkv.backup.restoring import disk_space, swap_checks
from shardkv.backup.restoring.minimum_size import minimum_size
from shardkv.backup.restoring.upload import Uploader
from shardkv.cli.main import main
from shardkv.errors import DiskFull, StorageError
from shardkv.topology.tokens import hash_token
from shardkv.wire.frames import encode
from tests.shardkv.backup.world import contents, fill, wait_only
from tests.worlds.waiting import until


def leave_room(monkeypatch, room_of):
    """Let each node report a disk of its own, with this much room above the reserve."""

    def report_of(cluster, topology, node, request, real=swap_checks.report_of):
        report = real(cluster, topology, node, request)
        return replace(report, file_system=node, free_bytes=report.reserve_bytes + room_of(node), disk_log_bytes=0)

    monkeypatch.setattr(swap_checks, "report_of", report_of)
    monkeypatch.setattr(disk_space, "RECHECK_S", 0)


def test_only_a_restore_that_cannot_fit_is_refused(world, tmp_path, monkeypatch):
    fill(world, "default", size=1000)
    size, reports = world.admin.create_backup(tmp_path).bytes, []
    leave_room(monkeypatch, lambda node: size * 3 // 4 if node == "node-2" else 10 * size)
    with pytest.raises(DiskFull, match=r"at least 3\d\d\.\d kB on the disk of node-2, .* 2\d\d\.\d kB free") as refusal:
        world.admin.restore_backup(tmp_path, as_name="copy", replicas=3, on_progress=reports.append)
    assert "keyspace drop" not in refusal.value.hint
    assert not [each for each in reports if each.phase == "copying"]
    wait_only(world, "default")

    world.admin.restore_backup(tmp_path, as_name="copy", replicas=1, on_progress=reports.append)
    assert contents(world, "copy") == contents(world, "default")
    assert not [each for each in reports if each.warning]


@pytest.mark.parametrize("change", ["delete", pytest.param("shrink", marks=pytest.mark.long)])
def test_rows_that_were_freed_only_in_memory_do_not_count_against_a_restore(world, tmp_path, monkeypatch, change):
    fill(world, "default", rows=120, size=2500)
    with world.client(timeout=60) as db:
        keys = [f"key-{number:05}" for number in range(10, 120)]
        db.delete_many(keys) if change == "delete" else db.put_many(dict.fromkeys(keys, "done"))
    size, reports = world.admin.create_backup(tmp_path).bytes, []
    assert size > 250_000, "a compaction has freed the rows before the backup"
    leave_room(monkeypatch, lambda node: size * 3 // 4)
    world.admin.restore_backup(tmp_path, as_name="copy", replicas=3, on_progress=reports.append)
    assert contents(world, "copy") == contents(world, "default")
    assert [each for each in reports if "may not fit" in (each.warning or "")]


def test_a_restore_without_its_few_large_values_can_be_tried_anyway(world, tmp_path, monkeypatch):
    keys = [f"key-{number:03}" for number in range(600)]
    large = keys[::25]
    with world.client(timeout=60) as db:
        db.put_many({key: os.urandom(12_000 if key in large else 0) for key in keys})
        world.admin.compact()
        db.delete_many(large)
    size, reports = world.admin.create_backup(tmp_path).bytes, []
    leave_room(monkeypatch, lambda node: size * 3 // 4)
    with pytest.raises(DiskFull) as refusal:
        world.admin.restore_backup(tmp_path, as_name="copy", replicas=3)
    assert "--try-anyway" in refusal.value.hint
    wait_only(world, "default")

    world.admin.restore_backup(tmp_path, as_name="copy", replicas=3, try_anyway=True, on_progress=reports.append)
    assert contents(world, "copy") == contents(world, "default")
    assert [each for each in reports if "may not fit" in (each.warning or "")]


def test_a_failed_restore_names_its_way_out_and_resumes_in_the_room_that_is_left(world, tmp_path, monkeypatch):
    def upload_and_fail(self, shards, run=Uploader.run):
        run(self, shards)
        raise StorageError("The location is gone.", hint="Mount it.")

    fill(world, "default")
    backup = world.admin.create_backup(tmp_path)
    with monkeypatch.context() as patch, pytest.raises(StorageError) as failure:
        patch.setattr(Uploader, "run", upload_and_fail)
        world.admin.restore_backup(tmp_path, as_name="copy")
    [staging] = [each.name for each in world.admin.keyspaces() if each.name != "default"]
    assert failure.value.hint.startswith(
        f"Mount it. To continue the restore, repeat the command with `--id {backup.id}`."
    )
    assert f"`shardkv keyspace drop {staging}`" in failure.value.hint

    leave_room(monkeypatch, lambda node: 0)
    world.admin.restore_backup(tmp_path, as_name="copy")
    assert contents(world, "copy") == contents(world, "default")


@pytest.mark.long
def test_an_interrupted_restore_names_its_way_out(world, tmp_path):
    def interrupt(progress):
        if progress.warning:
            warnings.append(progress.warning)
        elif progress.phase == "copying":
            raise KeyboardInterrupt

    warnings = []
    fill(world, "default")
    world.admin.create_backup(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        world.admin.restore_backup(tmp_path, as_name="copy", on_progress=interrupt)
    [warning] = warnings
    assert main([*warning.split("`")[-2].split()[1:], "--yes", "--router", world.addresses[0]]) == 0
    wait_only(world, "default")


@pytest.mark.long
def test_a_replica_that_is_being_filled_counts_in_the_progress(world, tmp_path):
    world.admin.create_keyspace("one", shards=1)
    fill(world, "one", size=20_000)
    size, reports = world.admin.create_backup(tmp_path, keyspaces=["one"]).bytes, []
    rate = world.admin.settings().refill_bytes_s
    world.admin.change_settings(refill_bytes_s=1_500_000)
    try:
        world.admin.restore_backup(tmp_path, as_name="copy", replicas=3, on_progress=reports.append)
    finally:
        world.admin.change_settings(refill_bytes_s=rate)
    filling = [each for each in reports if each.phase == "replicating"]
    assert {each.bytes_total for each in filling} == {2 * size}
    assert any(each.bytes_done % size for each in filling)


@pytest.mark.long
def test_all_nodes_get_uploads_at_once_and_replicas_do_not_wait_for_the_last(world, tmp_path, monkeypatch):
    def has_replicas():
        shards = world.admin._for_backup(0, None).topology().shards.values()
        return any(shard.restoring and len(shard.isr) == 3 for shard in shards)

    def upload(self, link, *arguments, real=Uploader._upload):
        nodes.add(link.name)
        until(lambda: len(nodes) == 3, timeout_s=60)
        if link.name == max(nodes):
            until(has_replicas, timeout_s=60)
        real(self, link, *arguments)

    nodes = set()
    fill(world, "default")
    world.admin.create_backup(tmp_path)
    monkeypatch.setattr(Uploader, "_upload", upload)
    world.admin.restore_backup(tmp_path, as_name="copy", replicas=3)
    assert contents(world, "copy") == contents(world, "default")


def shard_of(*tables):
    """`tables`: the level of each, and the fields in which it differs from one of 100 rows and 1,000 bytes."""
    plain = SavedTable("", 1000, 0, 0, b"a", b"z", 1, 1, count=100, tombstones=0, expiring=0, raw_bytes=1000)
    listed = [(level, replace(plain, file_name=str(at), **fields)) for at, (level, fields) in enumerate(tables)]
    return SavedShard(0, None, encode((b"", 0, b"", 1, listed)), [], None)


def test_what_a_compaction_may_free_does_not_count_against_a_restore():
    assert minimum_size(shard_of((0, {}), (0, {}), (0, {}), (1, {}), (1, {})), [], 50) == 2000
    assert minimum_size(shard_of((1, {}), (1, {"stop": b"m"})), [], 50) == 1000
    assert minimum_size(shard_of((1, {"expiring": 9, "first_expiry": 60})), [], 50) == 1000
    assert minimum_size(shard_of((1, {"expiring": 9, "first_expiry": 40})), [], 50) == 0
    assert minimum_size(shard_of((0, {"tombstones": 100, "size": 5}), (1, {})), [], 50) == 0
    assert minimum_size(shard_of((0, {"size": 50}), (1, {})), [], 50) == 50
    assert minimum_size(shard_of((0, {"expiring": 100, "first_expiry": 40}), (1, {})), [], 50) == 0
    assert minimum_size(shard_of((0, {"tombstones": 100}), (1, {"size": 9000}), (1, {})), [], 50) == 1000


@pytest.mark.parametrize(
    ("disks", "short"),
    [
        ({"a": 100, "b": 100, "c": 100, "d": 0}, None),
        ({"a": 100, "b": 100, "c": 50, "d": 49}, "cd"),
        ({"a": 99, "b": 999, "c": 999, "d": 999}, "a"),
        ({"abc": 199, "d": 999}, "abc"),
        ({"abc": 200, "d": 100}, None),
    ],
)
def test_followers_count_wherever_they_may_go(disks, short, monkeypatch):
    """A shard of 100 bytes with three replicas is uploaded to `a`. The nodes in one name share a disk."""
    monkeypatch.setattr(disk_space, "active_nodes", lambda topology: [*"abcd"])
    document = SimpleNamespace(node="a", replicas=["a"], holders=["a"])
    shards = [disk_space.StagedShard(document, SimpleNamespace(size=100), 3, needs_upload=True)]
    sites = [disk_space._Disk([*nodes], free, 0) for nodes, free in disks.items()]
    found = disk_space._shortage(None, sites, shards, lambda each: 100, frees_logs=True)
    assert (found and "".join(found.nodes)) == short


@pytest.mark.parametrize("options", [["--replace"], pytest.param(["--prefix", "row"], marks=pytest.mark.long)])
def test_a_restore_above_the_maximum_size_warns_first_and_runs(world, tmp_path, capsys, options):
    with world.client(timeout=60) as db:
        db.put_many({f"row-{number}": "compressible" * 100 for number in range(20)})
        world.admin.create_backup(tmp_path)
        db.delete_range(prefix="row")
        world.admin.set_size("default", 20_000, when_full="evict")
        assert main(["backup", "restore", str(tmp_path), *options, "--yes", "--router", world.addresses[0]]) == 0
    errors = capsys.readouterr().err
    assert errors.count("has a maximum size of 20.0 kB, but the restore takes it to about 24.") == 1
    if "--replace" in options:
        assert errors.index("maximum size") < errors.index("Restoring backup")


@pytest.mark.parametrize(("prefix", "dry_run"), [("customer:{7}:", False), ("customer:{7", True)])
def test_a_prefix_needs_only_the_files_that_can_have_it(world, tmp_path, prefix, dry_run):
    with world.client(timeout=60) as db:
        db.put_many({f"customer:{{{number // 5}}}:{number % 5}": os.urandom(5000) for number in range(200)})
        world.admin.compact()
        world.admin.create_backup(tmp_path)
        db.delete_range(prefix=prefix)
        repository = Repository(open_objects(tmp_path))
        [saved] = repository.manifest(repository.find(None)).keyspaces
        own = max(shard.start for shard in saved.shards if shard.start <= hash_token(b"{7}"))
        for shard in saved.shards:
            is_other_shard = prefix.endswith(":") and shard.start != own
            for (_, table), file in zip(shard.layout_tables(), shard.tables, strict=True):
                if is_other_shard or table.last_key < b"customer:{7":
                    (tmp_path / file.name).unlink()
        assert len([*tmp_path.glob("tables/*/*")]) <= (2 if prefix.endswith(":") else 6)
        [restored] = world.admin.restore_backup(tmp_path, prefix=prefix, dry_run=dry_run).keyspaces
        assert restored.differences.added == 5
        assert db.count(prefix=prefix) == (0 if dry_run else 5)


@pytest.mark.long
def test_an_idle_worker_takes_a_job_that_was_running_in_the_backup(world, tmp_path):
    with world.client(timeout=60) as db:
        queue, taken, stop = db.queue("mail"), threading.Event(), threading.Event()
        queue.put("hello")
        queue.take(lease=1)
        world.admin.create_backup(tmp_path)
        db.delete_range(prefix="queue:")
        worker = threading.Thread(target=queue.work, args=[lambda job: taken.set()], kwargs={"stop": stop})
        worker.start()
        try:
            assert not taken.wait(3)  # its first sweeps are over
            assert not world.admin.restore_backup(tmp_path, prefix="queue:{mail}:").remedies
            until(taken.is_set)
        finally:
            stop.set()
            worker.join()
