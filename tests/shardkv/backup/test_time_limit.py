"""A backup or restore stops at its limit, says what it leaves, and is continued by the next run."""

import json
import time
from types import SimpleNamespace

import pytest

from shardkv import Admin
from shardkv.backup import time_limit
from shardkv.backup.cluster import Cluster
from shardkv.cli.main import main
from shardkv.errors import DeadlineExceeded
from tests.shardkv.backup.world import contents, fill, states, wait_only


@pytest.fixture
def clock(monkeypatch):
    """The clock of the limits. An hour passes once `is_late()` holds."""
    clock = SimpleNamespace(is_late=lambda: False, monotonic=lambda: time.monotonic() + 3600 * clock.is_late())
    monkeypatch.setattr(time_limit, "time", clock)
    return clock


def stopped_in(clock, phase, call, *arguments, **options):
    """Return the error of a call whose time is up at the first report of this phase."""
    phases = set()
    clock.is_late = lambda: phase in phases
    with pytest.raises(DeadlineExceeded, match="Stopped after 600 s") as raised:
        call(*arguments, timeout=600, on_progress=lambda progress: phases.add(progress.phase), **options)
    clock.is_late = lambda: False
    return raised.value


@pytest.mark.long
def test_a_backup_and_a_restore_continue_after_their_limit(world, tmp_path, clock):
    admin = world.admin
    fill(world, "default")
    assert "is incomplete" in stopped_in(clock, "copying", admin.create_backup, tmp_path).message
    assert states(tmp_path) == ["incomplete"]
    made = admin.create_backup(tmp_path, timeout=600)

    error = stopped_in(clock, "copying", admin.restore_backup, tmp_path, as_name="copy")
    [staging] = {each.name for each in admin.keyspaces()} - {"default"}
    assert "No keyspace was replaced" in error.message and f"--id {made.id}" in error.hint and staging in error.hint
    admin.restore_backup(tmp_path, as_name="copy", timeout=600)
    assert contents(world, "copy") == contents(world, "default")
    wait_only(world, "default", "copy")


@pytest.mark.long
@pytest.mark.parametrize(("phase", "state"), [("copying", "Nothing was changed"), ("writing", "Only some keys")])
def test_a_restore_of_a_prefix_drops_its_scratch_at_the_limit(world, tmp_path, clock, phase, state):
    fill(world, "default")
    world.admin.create_backup(tmp_path)
    with world.client(timeout=60) as db:
        db.delete_range(prefix="key-0001")
        assert state in stopped_in(clock, phase, world.admin.restore_backup, tmp_path, prefix="key-").message
        assert db.count(prefix="key-0001") == 10 * (phase == "writing")
    wait_only(world, "default")


@pytest.mark.long
def test_a_restore_that_stops_after_its_swap_says_so(world, tmp_path, clock, monkeypatch):
    def change(cluster, command, change=Cluster.change, **arguments):
        reply = change(cluster, command, **arguments)
        if command == "restore_swap" and not arguments.get("only_check"):
            clock.is_late = lambda: True
        return reply

    fill(world, "default")
    world.admin.create_backup(tmp_path)
    with monkeypatch.context() as patch, pytest.raises(DeadlineExceeded, match="has started to replace copy"):
        patch.setattr(Cluster, "change", change)
        world.admin.restore_backup(tmp_path, as_name="copy", timeout=600)
    world.admin.restore_backup(tmp_path, as_name="copy")
    assert contents(world, "copy") == contents(world, "default")


def test_the_commands_stop_a_slow_copy_and_keep_the_timeout_of_requests(world, tmp_path, capsys, monkeypatch):
    def for_backup(admin, *arguments, for_backup=Admin._for_backup):
        timeouts.add((found := for_backup(admin, *arguments)).timeout_s)
        return found

    timeouts = set()
    fill(world, "default")
    world.admin.create_backup(tmp_path)
    monkeypatch.setattr(Admin, "_for_backup", for_backup)
    for words in ["create", "--full"], ["restore", "--as", "copy"]:
        slow = ["--rate", "0.0001", "--timeout", "0.5", "--json"]
        assert (
            main(["backup", *words, str(tmp_path), *slow, "--router", f"shardkv://{world.addresses[0]}?timeout=45"])
            == 3
        )
        assert json.loads(capsys.readouterr().out)["error"]["message"].startswith("Stopped after 0.5 s.")
    assert timeouts == {45}
