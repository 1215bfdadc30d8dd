"""`backup follow`, and restores of a moment or a prefix, on real processes. The simulation adds the faults."""

import itertools
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from shardkv.backup import Differences, list_backups, list_periods, prune_backups, unlock_backups, verify_backups
from shardkv.backup.following import series_maintenance
from shardkv.backup.following.series_maintenance import newest_series
from shardkv.backup.following.series_writer import SeriesWriter
from shardkv.backup.location.encrypted import EncryptedObjects
from shardkv.backup.location.key_file import with_key
from shardkv.backup.location.objects import Directory
from shardkv.backup.location.repository import open_objects
from shardkv.backup.location.series import StoredChanges
from shardkv.backup.times import format_time
from shardkv.cli.main import main
from shardkv.errors import CursorExpired, InvalidArgument, StorageError, StoreLocked, UnknownKeyspace
from shardkv.limits import MIB, Limits
from tests.shardkv.backup.make_golden import YEAR_2100, as_json
from tests.shardkv.backup.world import GOLDEN_CHANGES, cluster, contents, fill, states, wait_only, write_key
from tests.worlds.cluster import shardkv
from tests.worlds.following import following, restored
from tests.worlds.releases import V0_3_0, release
from tests.worlds.transfers import ACCOUNTS, transfers
from tests.worlds.waiting import until


def points(location, keyspace="default"):
    changes = StoredChanges(open_objects(location))
    with_points = [each for each in sorted(changes.sizes) if each.taken_ms]
    return [format_time(each.taken_ms) for each in with_points if keyspace in changes.header(each).cursors]


@pytest.mark.parametrize("name", [*(pytest.param(f"changes-{n}", marks=pytest.mark.long) for n in (1, 2)), "changes-3"])
def test_the_golden_changes_are_restored_exactly(world, name):
    location = GOLDEN_CHANGES.with_name(name)
    for at, keyspaces in json.loads(location.with_suffix(".json").read_text()).items():
        world.admin.restore_backup(location, at=at, replace=True, replicas=1)
        assert {name: as_json(contents(world, name)) for name in keyspaces} == keyspaces
    with world.client(keyspace="hashed") as db:
        assert time.time() + db.ttl("until-2100") == pytest.approx(YEAR_2100, abs=30)


@pytest.mark.long
def test_a_prefix_is_put_back_as_of_a_moment(world, tmp_path, capsys):
    def command(*arguments):
        assert main(["backup", *arguments, str(tmp_path), *router * (arguments[0] == "restore")]) == 0
        out, err = capsys.readouterr()
        assert "Warning" not in err
        return out

    router = ["--router", world.addresses[0]]
    with world.client(timeout=60) as db:
        db.put_many({"user:same": "1", "user:gone": "2", "other": "old"})
        with following(world, tmp_path) as moment:
            db.put_many({"user:changed": "3", "user:ttl": "4"}, ttl=10_000)
            at, before = moment(), contents(world, "default")
            db.delete("user:gone"), db.persist("user:ttl")
            db.put_many({"user:changed": "oops", "user:new": "5", "other": "new"})
            spoiled, term = contents(world, "default"), db.put("other", "newer") >> 40
            shown = command("restore", "--at", at, "--prefix", "user:", "--dry-run")
            assert f"as {at}.\nWould restore the keys with the prefix user: of the moment {at}" in shown
            assert shown.split()[-5:] == ["default", "1", "2", "1", "1"]
            assert main(["backup", "restore", "--at", at, "--prefix", "usr:", "--yes", str(tmp_path), *router]) == 0
            assert "has no unexpired key with this prefix" in capsys.readouterr().err
            assert db.get("user:changed", with_version=True) == spoiled[b"user:changed"]
            result = world.admin.restore_backup(tmp_path, at=at, prefix="user:")
            assert result.keyspaces[0].differences == Differences(added=1, changed=2, deleted=1, unchanged=1)
            moment()
            assert not [each.warning for each in moment.reports if "Starting over" in each.warning]
        assert dict(db.scan()) == {key: value for key, (value, _) in before.items()} | {b"other": b"newer"}
        assert db.get("user:same", with_version=True) == before[b"user:same"]
        assert 9000 < db.ttl("user:ttl") < 10_000
        assert db.put("other", "x") >> 40 <= term + 1
    wait_only(world, "default")
    assert points(tmp_path)[0] in command("list")
    assert world.admin.status().followed.every_ms == 200


@pytest.mark.skipif(not shutil.which("promtool"), reason="prometheus is not installed")
def test_the_alert_fires_when_it_is_ten_minutes_behind(tmp_path):
    lags = {"keeps-up": "60x30", "stopped": "0+60x30", "returned": "0+60x12 0x17"}
    series = [{"series": f'shardkv_backup_follow_lag_seconds{{job="{job}"}}', "values": lags[job]} for job in lags]
    query = 'count by (job) (ALERTS{alertname="ShardkvFollowBehind", alertstate="firing"})'
    checks = [
        {"expr": query, "eval_time": at, "exp_samples": [{"labels": f'{{job="{job}"}}', "value": 1} for job in jobs]}
        for at, jobs in {"10m": [], "11m": ["stopped", "returned"], "20m": ["stopped"]}.items()
    ]
    rules = Path(__file__).parents[3] / "configs" / "monitoring" / "alerts.yml"
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": checks}]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


def test_bad_arguments_change_nothing(world, tmp_path):
    for options in ({"every": 0}, {"every": "1"}, {"keep": 5}, {"every": 50, "keep": 60}, {"keyspaces": []}):
        with pytest.raises(InvalidArgument):
            world.admin.follow_backup(tmp_path / "new", **options)
    with pytest.raises(UnknownKeyspace):
        world.admin.follow_backup(tmp_path / "new", keyspaces=["typo"])
    assert not list(tmp_path.iterdir())
    [period] = list_periods(GOLDEN_CHANGES)
    first, late = format_time(period.from_ms), format_time(period.to_ms + 60_000)
    for options, reason in [
        ({"at": format_time(period.from_ms - 1)}, f"no stored moment.*\n *{first} to "),
        ({"at": late}, "no stored moment|future"),
        ({"at": "2999-01-01"}, "future"),
        ({"at": first, "keyspace": "typo"}, "no stored moment of keyspace 'typo'"),
        ({"prefix": ""}, "prefix is empty"),
        ({"prefix": "a", "users": True}, "no users"),
    ]:
        with pytest.raises(InvalidArgument, match=reason):
            world.admin.restore_backup(GOLDEN_CHANGES, **options)
    wait_only(world, "default")


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("partition", "replicas"), [("hash", 1), ("range", 3)])
def test_every_moment_has_the_same_total(world, tmp_path, partition, replicas):
    admin, shape = world.admin, {"shards": 3} if partition == "hash" else {"split_at": ["account:3", "account:7"]}
    admin.create_keyspace("bank", partition=partition, replicas=replicas, **shape)
    with (
        world.client(keyspace="bank", timeout=60) as db,
        transfers(db),
        following(world, tmp_path, every=0.5) as moment,
    ):
        left, right, last = admin.shards("bank")
        admin.wait_job(admin.merge_shards(left.id, right.id).id)
        admin.create_backup(tmp_path)
        admin.wait_job(admin.split_shard(last.id).id)
        moment()
    states_seen = [restored(world, tmp_path, at, "bank") for at in points(tmp_path, "bank")]
    assert {(len(rows), sum(int(value) for value, _ in rows.values())) for rows in states_seen} == {(len(ACCOUNTS), 0)}
    assert states_seen[0] != states_seen[-1]
    assert not [each.warning for each in moment.reports if "Starting over" in each.warning]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_it_continues_after_a_stop_and_beside_a_new_keyspace(world, tmp_path):
    expected = {}
    fill(world, "default")
    with world.client(timeout=60) as db:
        with following(world, tmp_path) as moment:
            with pytest.raises(StoreLocked, match="backup follow"):
                world.admin.follow_backup(tmp_path)
            db.delete_range(prefix="key-001")
            expected[moment()] = contents(world, "default")
        db.put_many({f"large-{number}": os.urandom(10 * MIB) for number in range(4)})
        with following(world, tmp_path) as moment:
            assert states(tmp_path) == ["complete"]
            expected[moment()] = contents(world, "default")
            world.admin.create_keyspace("new", shards=1)
            highest = db.put("last", "x")
            expected[moment()] = contents(world, "default")
            until(lambda: states(tmp_path) == ["complete"] * 2)
            assert not [each.warning for each in moment.reports if "Starting over" in each.warning]
        assert verify_backups(tmp_path).ok
        for at, rows in expected.items():
            assert restored(world, tmp_path, at) == rows
        world.admin.restore_backup(tmp_path, at=min(expected), replace=True)
        assert db.put("last", "x") > highest
    assert not prune_backups(tmp_path, keep=1).removed
    assert prune_backups(tmp_path, ids="1").changes_bytes > 40 * MIB
    assert {name for each in list_periods(tmp_path) for name in each.keyspaces} == {"default", "new"}


@pytest.mark.long
def test_a_dropped_or_replaced_keyspace_ends_only_its_own_times(world, tmp_path):
    for name in ("dropped", "replaced"):
        world.admin.create_keyspace(name, shards=1)
    with following(world, tmp_path) as moment:
        world.admin.drop_keyspace("dropped")
        world.admin.restore_backup(tmp_path, "1", keyspace="replaced", replace=True)
        moment()
    said = [each.warning or each.notice for each in moment.reports]
    assert "The stored changes of keyspace 'dropped' end here. It was dropped." in said
    counts = Counter(name for period in list_periods(tmp_path) for name in period.keyspaces)
    assert counts == {"default": 1, "dropped": 1, "replaced": 2}
    world.admin.create_backup(tmp_path)
    prune_backups(tmp_path, keep=1)
    assert len([*tmp_path.glob("changes/*")]) == 2
    assert verify_backups(tmp_path).ok


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 3])
def test_an_idle_cluster_adds_no_objects(world, tmp_path, replicas):
    world.admin.create_keyspace("idle", shards=3, replicas=replicas)
    with following(world, tmp_path) as moment:
        before, at = [*tmp_path.glob("changes/*/*")], [moment() for _ in range(8)]
        assert len([*tmp_path.glob("changes/*/*")]) <= len(before) + 2
    assert restored(world, tmp_path, at[4], "idle") == {}


@pytest.mark.long
def test_unfollow_frees_the_history_and_spares_other_watches(world, tmp_path):
    def history_bytes():
        return sum(node.history_bytes or 0 for node in world.admin.status().nodes)

    world.admin.create_keyspace("other", shards=1, replicas=3)
    unfollow = ["backup", "unfollow", "--yes", "--router", world.addresses[0]]
    with (
        world.client(timeout=60) as db,
        world.client(keyspace="other", timeout=60) as other,
        other.watch(prefix="a") as watch,
    ):
        with following(world, tmp_path) as moment:
            db.put("key", os.urandom(100_000))
            at = moment()
        until(lambda: history_bytes() > 100_000)
        assert main(unfollow) == 0
        until(lambda: history_bytes() < 10_000)
        other.put("a", "x")
        assert next(watch).key == b"a"
        assert world.admin.status().followed is None
        assert not world.admin.unfollow_backup()
        db.put("later", "x")
        with following(world, tmp_path) as moment:
            assert [each for each in moment.reports if "Starting over" in each.warning]
            last = moment()
    assert [*restored(world, tmp_path, at)] == [b"key"]
    assert [*restored(world, tmp_path, last)] == [b"key", b"later"]


@pytest.mark.long
def test_the_history_names_follow_before_it_is_freed(world, tmp_path, capsys):
    router = ["--router", world.addresses[0]]
    with following(world, tmp_path):
        until(lambda: world.admin.status().followed)
    assert main(["cluster", "history", *router]) == 0
    assert capsys.readouterr().out.endswith("backup follow\n")
    assert main(["cluster", "free-history", "--all", *router]) != 0
    assert "`backup follow` loses the changes that it has not stored yet in 1 keyspace" in capsys.readouterr().err
    assert [each.is_followed for each in world.admin.history()] == [True]


@pytest.mark.long
def test_it_stores_moments_during_a_check(world, tmp_path, monkeypatch):
    def folders(self, prefix, real=Directory.folders):
        if prefix == "changes" and not released.is_set():
            listing.set()
            released.wait(60)
        return real(self, prefix)

    listing, released = threading.Event(), threading.Event()
    monkeypatch.setattr("shardkv.backup.following.follow.CHECK_INTERVAL_S", 0)
    monkeypatch.setattr("shardkv.backup.following.follow.CHECK_REST", 0)
    with world.client(timeout=60) as db, following(world, tmp_path) as moment:
        monkeypatch.setattr(Directory, "folders", folders)
        assert listing.wait(60)
        db.put("key", "x")
        at = moment()
        released.set()
    assert [*restored(world, tmp_path, at)] == [b"key"]


@pytest.mark.long
def test_the_rest_after_a_slow_check_has_a_limit(world, tmp_path, monkeypatch):
    def folders(self, prefix, real=Directory.folders):
        listings[prefix] += 1
        return real(self, prefix)

    listings = Counter()
    monkeypatch.setattr("shardkv.backup.following.follow.CHECK_INTERVAL_S", 0)
    monkeypatch.setattr("shardkv.backup.following.follow.CHECK_REST", 10**9)
    monkeypatch.setattr("shardkv.backup.following.follow.CHECK_INTERVAL_MAX_S", 0)
    with following(world, tmp_path):
        monkeypatch.setattr(Directory, "folders", folders)
        until(lambda: listings["changes"] >= 5, what="further checks")


@pytest.mark.long
@pytest.mark.timeout(300)
def test_it_and_a_restore_of_a_prefix_use_the_limits_of_the_cluster(tmp_path):
    config = f"[limits]\nvalue_bytes_max = {40 * MIB}\nframe_bytes_max = {48 * MIB}\n"
    limits, value = Limits(value_bytes_max=40 * MIB, frame_bytes_max=48 * MIB), b"x" * (38 * MIB)
    with cluster(tmp_path / "cluster", 1, config) as world, world.client(timeout=60, limits=limits) as db:
        with following(world, tmp_path / "backups") as moment:
            db.put("large", value)
            at = moment()
        db.delete("large")
        world.admin.restore_backup(tmp_path / "backups", at=at, prefix="large")
        assert db.get("large") == value


def test_a_backup_of_some_keyspaces_never_displaces_a_whole_one(world, tmp_path, capsys):
    def create(*keyspaces):
        chosen = [word for name in keyspaces for word in ("--keyspace", name)]
        return main(["backup", "create", str(tmp_path), "--router", world.addresses[0], *chosen])

    world.admin.create_keyspace("shop", shards=1)
    assert create("typo") != 0
    assert not [*tmp_path.iterdir()]
    assert not any(create(*keyspaces) for keyspaces in (["shop"], [], ["default"], ["shop"], ["shop"]))
    assert "1 of 2 keyspaces" in capsys.readouterr().out
    main(["cluster", "status", "--router", world.addresses[0]])
    assert "Last backup: 000002-" in capsys.readouterr().out
    assert main(["backup", "prune", str(tmp_path), "--keep", "1"]) == 0
    assert "Kept 2 backups that --keep does not count" in capsys.readouterr().out
    assert [(int(each.id[:6]), each.omitted) for each in list_backups(tmp_path)] == [
        (2, []),
        (3, ["shop"]),
        (5, ["default"]),
    ]


@pytest.mark.long
def test_the_backups_for_new_keyspaces_do_not_use_up_the_retention(world, tmp_path):
    with world.client(timeout=60) as db, following(world, tmp_path) as moment:
        world.admin.create_backup(tmp_path)
        db.put("key", "x")
        at, rows = moment(), contents(world, "default")
        for name in ("one", "two"):
            world.admin.create_keyspace(name, shards=1)
            until(lambda name=name: name in list_backups(tmp_path)[-1].keyspaces, timeout_s=60)
            moment()
    pruned = prune_backups(tmp_path, keep=1)
    assert ([id[:6] for id in pruned.removed], [id[:6] for id in pruned.uncounted]) == (
        ["000001"],
        ["000003", "000004"],
    )
    assert restored(world, tmp_path, at) == rows
    newest = world.admin.create_backup(tmp_path)
    assert prune_backups(tmp_path, keep=1).kept == [newest.id]


@pytest.mark.long
@pytest.mark.parametrize("lost", ["changes/*/000000003-*", "changes/*/*[0-9]", "tables/*/*"])
def test_it_starts_over_when_it_misses_what_it_has_stored(world, tmp_path, monkeypatch, lost):
    monkeypatch.setattr("shardkv.backup.following.follow.CHECK_INTERVAL_S", 0)
    monkeypatch.setattr("shardkv.backup.following.follow.CHECK_REST", 0)
    fill(world, "default")
    with world.client(timeout=60) as db, following(world, tmp_path) as moment:
        for value in "xy":
            db.put("key", value)
            moment()
        assert states(tmp_path) == ["complete"]
        for path in [*tmp_path.glob(lost)]:
            path.unlink()
        until(lambda: [each for each in moment.reports if "lost or damaged. Starting over" in each.warning])
        at = moment()
    assert restored(world, tmp_path, at) == contents(world, "default")


@pytest.mark.long
def test_a_new_run_does_not_hide_that_the_last_changes_are_lost(world, tmp_path):
    with following(world, tmp_path):
        pass
    max(tmp_path.glob("changes/*/*")).unlink()
    with following(world, tmp_path) as moment:
        assert [each for each in moment.reports if "The last changes" in each.warning]
    assert len(verify_backups(tmp_path).damaged_changes) == 1
    world.admin.create_backup(tmp_path)
    prune_backups(tmp_path, keep=1)
    assert verify_backups(tmp_path).ok


@pytest.mark.long
def test_now_can_be_restored_while_it_runs(world, tmp_path):
    with world.client(timeout=60) as db, following(world, tmp_path, every=1) as moment:
        db.put("key", "x")
        moment()
        result = world.admin.restore_backup(tmp_path, at="now", prefix="key", dry_run=True)
    assert result.keyspaces[0].differences == Differences(unchanged=1)
    assert result.taken_ms <= result.at_ms <= list_periods(tmp_path)[-1].to_ms


@pytest.mark.long
def test_prune_beside_follow_keeps_what_its_oldest_backup_needs(world, tmp_path):
    with world.client(timeout=60) as db, following(world, tmp_path, keyspaces=["default"]) as moment:
        db.put("a", "1")
        early = moment()
        for number in range(2):
            world.admin.create_backup(tmp_path)
            db.put("b", str(number))
            assert prune_backups(tmp_path, keep=1).changes_bytes
            assert restored(world, tmp_path, moment()).items() == contents(world, "default").items()
            world.admin.drop_keyspace("copy")
        with pytest.raises(InvalidArgument, match="no stored moment"):
            restored(world, tmp_path, early)


@pytest.mark.long
def test_prune_keeps_the_moments_after_a_backup_that_failed_at_its_last_step(world, tmp_path, monkeypatch):
    def write(objects, name, *arguments, write=Directory.write, **options):
        if name.endswith(".complete"):
            raise StorageError("The share is gone.")
        return write(objects, name, *arguments, **options)

    with world.client(timeout=60) as db, following(world, tmp_path, keyspaces=["default"]) as moment:
        with monkeypatch.context() as patch, pytest.raises(StorageError, match="share is gone"):
            patch.setattr(Directory, "write", write)
            world.admin.create_backup(tmp_path)
        moment()
        db.put("after", "1")
        last = moment()
    assert prune_backups(tmp_path, keep=1).removed
    assert restored(world, tmp_path, last) == contents(world, "default")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_kill_at_any_file_operation_loses_no_moment(world, tmp_path):
    location = tmp_path / "backups"
    with world.client(timeout=60) as db:
        for step in itertools.count():
            db.incr("runs")
            command = [sys.executable, "-m", "tests.shardkv.backup.killed_follow", str(step), "backup", "follow"]
            command += [str(location), "--every", "0.1", "--router", world.addresses[0], "--json"]
            killed = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
            assert killed.returncode == -signal.SIGKILL, killed.stderr
            if step > 20 and killed.stdout.count("\n") > 1:
                break
        assert restored(world, location, points(location)[-1]) == contents(world, "default")
    assert sum(period.moments for period in list_periods(location)) == len(points(location))
    prune_backups(location)
    assert verify_backups(location).ok


@pytest.mark.long
@pytest.mark.timeout(300)
def test_on_s3_a_signal_frees_its_lock(world, s3):
    location = "s3://bucket/path"
    command = shardkv("backup", "follow", location, "--every", "0.2", "--json", "--router", world.addresses[0])
    with world.client(timeout=60) as db, subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            db.put("key", "x")
            now_ms = time.time() * 1000
            at = next(ms for line in process.stdout if (ms := json.loads(line)["stored_ms"]) > now_ms + 100)
            with pytest.raises(StoreLocked):
                world.admin.follow_backup(location)
            (stop := threading.Event()).set()
            world.admin.follow_backup(location, wait_for_lock=True, stop=stop)
            world.admin.create_backup(location)
        finally:
            process.terminate()
    assert process.returncode == -signal.SIGTERM
    assert not unlock_backups(location)
    assert restored(world, location, format_time(at)) == contents(world, "default")
    assert prune_backups(location, keep=1).changes_bytes
    assert verify_backups(location).ok


@pytest.mark.long
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="Only glibc gives threads their own heaps.")
@pytest.mark.parametrize("setting", [(), ("MALLOC_ARENA_MAX", "4"), ("GLIBC_TUNABLES", "glibc.malloc.arena_max=4")])
def test_its_threads_share_one_heap_unless_the_environment_allows_more(world, tmp_path, monkeypatch, setting):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    monkeypatch.delenv("GLIBC_TUNABLES", raising=False)
    if setting:
        monkeypatch.setenv(*setting)
    command = shardkv("backup", "follow", str(tmp_path), "--every", "0.2", "--json", "--router", world.addresses[0])
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert json.loads(process.stdout.readline())["stored_ms"]
            regions = psutil.Process(process.pid).memory_maps(grouped=False)
        finally:
            process.terminate()
    reserved = [each for each in regions if each.perms == "---p" and each.size > 32 * MIB]  # to let a heap grow
    assert bool(reserved) == bool(setting)


@pytest.mark.parametrize("error", [OSError, AttributeError])
def test_backup_commands_work_where_mallopt_cannot_be_called(golden, monkeypatch, capsys, error):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    monkeypatch.delenv("GLIBC_TUNABLES", raising=False)
    load_library = Mock(side_effect=error)
    monkeypatch.setattr("ctypes.CDLL", load_library)
    assert main(["backup", "list", str(golden)]) == 0
    assert list_backups(golden)[0].id in capsys.readouterr().out
    load_library.assert_called()


@pytest.mark.long
def test_backup_commands_work_without_ctypes(golden, monkeypatch):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    monkeypatch.delenv("GLIBC_TUNABLES", raising=False)
    program = "import runpy, sys; sys.modules['_ctypes'] = None; runpy.run_module('shardkv', run_name='__main__')"
    printed = subprocess.check_output([sys.executable, "-c", program, "backup", "list", golden], text=True)
    assert list_backups(golden)[0].id in printed


@pytest.mark.long
def test_a_location_that_cannot_be_written_ends_it_only_at_the_start(world, tmp_path):
    (tmp_path / "blocked").mkdir()
    (tmp_path / "blocked" / "changes").touch()
    with pytest.raises(StorageError, match="changes"):
        world.admin.follow_backup(tmp_path / "blocked")
    changes = tmp_path / "backups" / "changes"
    with world.client(timeout=60) as db, following(world, changes.parent) as moment:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                "shardkv.backup.location.objects.sync_file", lambda _: (_ for _ in ()).throw(OSError(28, "No space"))
            )
            db.put("key", "x")
            seen = len(moment.reports)
            until(lambda: sum("No space" in each.problem for each in moment.reports[seen:]) > 1)
        at = moment()
    assert restored(world, changes.parent, at) == contents(world, "default")


@pytest.mark.long
@pytest.mark.timeout(300)
def test_it_takes_over_the_location_of_version_0_3_0(world, tmp_path):
    command = [release(V0_3_0).shardkv, "backup", "follow", str(tmp_path), "--every", "0.2", "--json"]
    world.admin.create_keyspace("other", shards=1)
    with world.client(timeout=60) as db:
        with subprocess.Popen([*command, "--router", world.addresses[0]], cwd=tmp_path, stdout=subprocess.PIPE) as old:
            try:
                old.stdout.readline()
                db.put("key", "old")
                now_ms = time.time() * 1000
                old_ms = next(ms for line in old.stdout if (ms := json.loads(line)["stored_ms"]) > now_ms + 100)
            finally:
                old.terminate()
        with following(world, tmp_path) as moment:
            db.put("key", "new")
            at = moment()
    assert not prune_backups(tmp_path, keep=1).changes_bytes
    assert verify_backups(tmp_path).ok
    assert [restored(world, tmp_path, each)[b"key"][0] for each in (format_time(old_ms), at)] == [b"old", b"new"]
    world.admin.create_backup(tmp_path)
    prune_backups(tmp_path, keep=1)
    assert all("." in path.name for path in tmp_path.glob("changes/*"))


@pytest.mark.long
def test_a_location_that_is_slower_than_the_interval_still_gets_shared_moments(world, tmp_path, monkeypatch):
    def slowly(real):
        def call(*arguments):
            time.sleep(0.15)
            return real(*arguments)

        return call

    world.admin.create_keyspace("other", shards=1)
    with world.client(timeout=60) as db, following(world, tmp_path, every=0.1) as moment:
        for method in ("sizes", "write"):
            monkeypatch.setattr(Directory, method, slowly(getattr(Directory, method)))
        db.put("key", "x")
        at = moment()
        monkeypatch.undo()
    assert [*restored(world, tmp_path, at)] == [b"key"]


@pytest.mark.long
def test_a_signal_during_its_backup_frees_both_locks(world, s3):
    fill(world, "default", rows=3000, size=1000)
    command = shardkv("backup", "follow", "s3://bucket/path", "--rate", "100K", "--router", world.addresses[0])
    with subprocess.Popen(command) as process:
        try:
            until(lambda: any(name.endswith("/started") for name in [*s3.objects]), timeout_s=60)
        finally:
            process.terminate()
    assert not [name for name in s3.objects if name.endswith("lock")]


@pytest.mark.long
@pytest.mark.parametrize("first_release", ["this", "0.8.0"])
def test_it_continues_its_own_changes_in_an_encrypted_directory(world, tmp_path, monkeypatch, first_release):
    def readers():
        changes = StoredChanges(open_objects(with_key(location, key)))
        return {each.reader for each in newest_series(changes, world.admin.status().cluster_id).values()}

    location, key, ended = tmp_path / "vault", write_key(tmp_path / "key"), Mock(wraps=series_maintenance.end_holds)
    with monkeypatch.context() as patch:
        if first_release == "0.8.0":
            patch.setattr(EncryptedObjects, "_claim_for_follow", lambda self: None, raising=False)
        with following(world, location, key_file=key):
            [first] = readers()
    monkeypatch.setattr(series_maintenance, "end_holds", ended)
    with following(world, location, key_file=key) as moment:
        assert not [each for each in moment.reports if "is a copy" in each.notice]
        if first_release == "0.8.0":
            until(lambda: ended.called)
            assert ended.call_args.args[1] == {"default": first}
    assert (readers() == {first}) == (first_release == "this")


@pytest.mark.long
def test_it_continues_if_a_keyspace_is_replaced_while_its_watch_starts(world, tmp_path, monkeypatch):
    def watch(writer, real=SeriesWriter.watch):
        if errors:
            raise errors.pop()
        return real(writer)

    errors = [CursorExpired("Its keyspace was replaced.")]
    monkeypatch.setattr(SeriesWriter, "watch", watch)
    with following(world, tmp_path) as moment:
        assert [each for each in moment.reports if "was replaced" in each.problem]
