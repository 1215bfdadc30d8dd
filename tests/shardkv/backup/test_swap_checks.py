"""A restore reports success only for what it has checked."""

import shutil

import pytest

from shardkv import Admin
from shardkv.admin import Step, advice_of
from shardkv.backup.restoring import swap_checks
from shardkv.backup.restoring.staging import Stagings
from shardkv.backup.restoring.whole_keyspaces import WholeKeyspaces
from shardkv.cli.main import main
from shardkv.control.shards.node_report import NodeReport, ShardReport
from shardkv.errors import InvalidArgument, ShardUnavailable
from tests.shardkv.backup.world import Interrupted, cluster, contents, fill
from tests.worlds.waiting import until

pytestmark = pytest.mark.long


def interrupt(run):
    raise Interrupted


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_restore_that_was_interrupted_after_its_swap_continues_unless_the_data_has_changed(
    world, tmp_path, monkeypatch, replicas
):
    def restore_until_swapped():
        with monkeypatch.context() as patch, pytest.raises(Interrupted):
            patch.setattr(WholeKeyspaces, "_restore_documents", interrupt)
            world.admin.restore_backup(tmp_path, replicas=replicas, replace=True)

    fill(world, "default")
    world.admin.create_backup(tmp_path)
    restore_until_swapped()
    assert world.admin.restore_backup(tmp_path).keyspaces[0].replicas == replicas
    restore_until_swapped()
    with world.client(timeout=60) as db:
        assert db.delete("key-00003")
    with pytest.raises(InvalidArgument, match="has data"):
        world.admin.restore_backup(tmp_path)


@pytest.mark.parametrize("is_early", [True, False])
def test_a_restore_fails_while_a_node_serves_the_old_data(world, tmp_path, monkeypatch, is_early):
    world.admin.create_backup(tmp_path)
    with world.client(timeout=60) as db:
        db.put("key", "newer")
    old, report = world.admin.shards()[0], swap_checks.report_of

    def stale_report(cluster, topology, node, request):
        if node == old.node and (is_early or old.id not in topology.shards or topology.shards[old.id].dropped):
            return NodeReport(node, 1, 1, [ShardReport(old.id, 0)])
        return report(cluster, topology, node, request)

    with monkeypatch.context() as patch, Admin(world.addresses, timeout=4) as admin:
        patch.setattr(swap_checks, "report_of", stale_report)
        with pytest.raises(ShardUnavailable, match="the old data") as raised:
            admin.restore_backup(tmp_path, replace=True)
    assert Step("stop", [old.node]) in advice_of(raised.value).steps
    assert bool(contents(world, "default")) == is_early
    assert not world.admin.restore_backup(tmp_path, replace=True).remedies


def test_a_restore_names_a_lost_node_which_can_then_be_removed(tmp_path, capsys):
    with cluster(tmp_path, 2) as world:
        fill(world, "default")
        expected = contents(world, "default")
        world.admin.create_backup(tmp_path / "backups")
        world.admin.change_settings(away_ms=6000)
        world.kill("node-2")
        restored = world.admin.restore_backup(tmp_path / "backups", replace=True)
        assert restored.unreached == ["node-2"] and restored.remedies[0].steps == [Step("stop", ["node-2"])]
        assert restored.unswitched == ["node-2"]
        restore = ["backup", "restore", str(tmp_path / "backups"), "--replace", "--yes", "--router", world.addresses[0]]
        assert main(restore) == 3, "a second run must not hide the node"
        printed = capsys.readouterr()
        assert "Restored backup" in printed.out and "The data is restored, but node-2 did not answer" in printed.err
        assert world.admin.wait_job(world.admin.remove_node("node-2").id).state == "done"
        assert contents(world, "default") == expected


@pytest.mark.parametrize("step", ["_wait_replicated", "_swap"])
def test_shards_that_lose_their_disk_are_uploaded_again(tmp_path, monkeypatch, step):
    original = getattr(Stagings, step)

    def wipe_first(run, *arguments):
        monkeypatch.setattr(Stagings, step, original)
        world.kill("node-1")
        shutil.rmtree(tmp_path / "node-1")
        world.restart("node-1")
        until(lambda: any(shard.awaits_upload for shard in run.cluster.topology().shards.values()))
        return original(run, *arguments)

    with cluster(tmp_path, 3) as world:
        fill(world, "default")
        world.admin.wait_job(world.admin.set_replicas("default", 3).id)
        world.admin.create_backup(tmp_path / "backups")
        monkeypatch.setattr(Stagings, step, wipe_first)
        world.admin.restore_backup(tmp_path / "backups", as_name="copy", replicas=1)
        assert contents(world, "copy") == contents(world, "default")
