"""The temporary keyspace of `restore --prefix`. The simulation's scenarios `scratch_...` harm it in other ways."""

import pytest

from shardkv.backup.restoring import staging, swap_checks
from shardkv.cli.main import main
from shardkv.errors import ShardUnavailable
from tests.shardkv.backup.world import Interrupted, cluster, contents, fill, flip, wait_only


@pytest.mark.long
@pytest.mark.timeout(300)
def test_rows_that_a_repair_drops_from_it_delete_no_key(tmp_path, monkeypatch):
    def repair(*arguments, real=swap_checks.check_switched):
        monkeypatch.undo()
        world.kill("node-1")
        for table in {*store.rglob("*.sst")} - own_tables:
            flip(table)
        assert main(["store", "repair", str(store), "--replace"]) == 1
        world.restart("node-1")
        world.wait_serving()
        return real(*arguments)

    with cluster(tmp_path, 1) as world:
        fill(world, "default")
        world.admin.create_backup(tmp_path / "backups")
        store, before = tmp_path / "node-1" / "store", contents(world, "default")
        own_tables = {*store.rglob("*.sst")}
        monkeypatch.setattr(swap_checks, "check_switched", repair)
        with pytest.raises(ShardUnavailable, match=r"node-1 was restarted.* No key of 'default' was changed"):
            world.admin.restore_backup(tmp_path / "backups", prefix="key-")
        assert contents(world, "default") == before


@pytest.mark.long
@pytest.mark.parametrize("phase", ["copying", "comparing"])
def test_the_next_run_drops_what_a_killed_one_has_left(world, tmp_path, monkeypatch, phase):
    def interrupt(progress):
        if progress.phase == phase:
            raise Interrupted

    fill(world, "default")
    world.admin.create_backup(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(staging.Stagings, "drop", lambda *arguments: None)
        with pytest.raises(Interrupted):
            world.admin.restore_backup(tmp_path, prefix="key-", on_progress=interrupt)
    assert len(world.admin.keyspaces()) > 1
    assert world.admin.restore_backup(tmp_path, prefix="key-").keyspaces[0].differences.unchanged == 299
    wait_only(world, "default")
