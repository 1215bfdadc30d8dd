"""What a standby gets besides keys, and how its commands end when something is missing."""

import asyncio
import dataclasses
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv import AsyncClient, InvalidArgument, KeyspaceFull, LeaseLost, LockLost, ReadOnly
from shardkv.backup.location.key_file import with_key
from shardkv.backup.location.repository import open_objects
from shardkv.backup.results import Progress
from shardkv.cli.admin.standby import StandbyProgress
from shardkv.cli.main import main
from shardkv.servers.web.exposition import _add_cluster
from shardkv.standby.applier import taking_over
from shardkv.standby.promotion import _source_warnings
from shardkv.standby.source import StandbySource
from tests.shardkv.backup.world import GOLDEN_CHANGES, cluster, flip, write_key
from tests.worlds.following import following
from tests.worlds.ports import free_port
from tests.worlds.s3_mock import LOCATION, mock_s3
from tests.worlds.waiting import until


def apply_stored(standby, location):
    site = standby.admin._site(None)
    with taking_over(site, site.cluster.topology().role, StandbySource(site.cluster, location)) as applier:
        applier.catch_up()


@pytest.fixture
def s(tmp_path):
    """A standby that has its first copy. `catch_up` brings it to the present."""
    location = tmp_path / "from-east"
    with (
        cluster(tmp_path / "east", 1) as east,
        cluster(tmp_path / "west", 1) as west,
        east.client(timeout=60) as east.db,
        west.client(timeout=60) as west.db,
        following(east, location) as moment,
    ):
        east.db.put("first", "1")
        moment()
        east.id = west.admin.create_standby(location)
        apply_stored(west, location)
        yield SimpleNamespace(
            east=east,
            west=west,
            location=location,
            moment=moment,
            catch_up=lambda: (moment(), apply_stored(west, location)),
        )


def command(world, *arguments):
    return main(["standby", *map(str, arguments), "--router", world.addresses[0]])


def test_a_standby_is_promoted_and_its_source_stops(s, capsys):
    s.east.db.put("second", "2")
    s.moment()
    metrics = {}
    out = SimpleNamespace(add=lambda name, labels, value: metrics.update({name: (labels, value)}))
    status = s.west.admin.status()
    _add_cluster(
        out,
        SimpleNamespace(at_ms=status.site.taken_ms + 7000, shards=[], processes=[], status=status, problem=""),
        status,
    )
    assert (metrics["role"], metrics["standby_lag_seconds"]) == (({"role": "standby"}, 1), ({}, 7))
    assert metrics.keys() >= {"standby_lag_unknown", "standby_expired_early", "other_writable_sites", "untold_sources"}
    assert main(["cluster", "status", "--router", s.west.addresses[0]]) == 0
    assert "standby of cluster" in capsys.readouterr().out
    for world, arguments, reason in [
        (s.east, ["create", s.location, "--replace", "--yes"], "this very cluster"),
        (s.east, ["create", s.location / "typo"], "no stored moment"),
        (s.east, ["create", GOLDEN_CHANGES.with_name("changes-2")], "without standbys"),
        (s.east, ["promote"], "already takes writes"),
        (s.west, ["promote", "--accept-two-writable-sites"], "is a standby"),
        (s.west, ["promote", s.location / "typo"], "--without-location"),
        (s.west, ["create", s.location, "--accept-no-writable-site"], "only for --replace"),
        (s.west, ["resume-writes"], "not stopped by hand"),
        (s.west, ["switch", "--from", s.east.addresses[0]], "no way back"),
        (s.west, ["switch", "--from", s.west.addresses[0]], "--from leads to"),
    ]:
        assert command(world, *arguments) == 2
        assert reason in capsys.readouterr().err
    assert command(s.west, "switch", "--from", f"127.0.0.1:{free_port()}", "--timeout=0.2")
    assert "standby promote" in capsys.readouterr().err
    assert command(s.west, "promote") == 0
    assert "up to 20" in capsys.readouterr().out
    assert command(s.west, "promote") == 0 and "already takes writes" in capsys.readouterr().out
    assert command(s.west, "promote", "--rehearsal") == 2
    assert s.west.db.incr("second") == 3
    until(lambda: any("now read-only" in each.warning for each in s.moment.reports))
    assert command(s.east, "promote") == command(s.west, "create", s.location) == 2
    assert all(map(capsys.readouterr().err.__contains__, ("--accept-two-writable-sites", "has data")))


@pytest.mark.long
def test_a_cache_reaches_the_standby_once_it_has_a_queue(s, tmp_path):
    def has_arrived():
        s.catch_up()
        return [each.cache for each in s.west.admin.keyspaces() if each.name == "cache"] == [True] and west.get("page")

    s.east.admin.create_keyspace("cache", shards=1, max_bytes="1M", cache=True)
    with s.east.client(keyspace="cache", timeout=60) as east, s.west.client(keyspace="cache", timeout=60) as west:
        east.put("page", "cached")
        assert not has_arrived()
        east.queue("mail").put("hello")
        until(has_arrived, timeout_s=60)
        with following(s.west, tmp_path / "from-west"):
            s.west.admin.switch_standby(s.east.admin)
        assert west.queue("mail").take().payload == "hello"


@pytest.mark.long
def test_a_promotion_after_the_loss_of_the_source_succeeds(tmp_path):
    location = tmp_path / "from-east"
    with cluster(tmp_path / "west", 1) as west:
        with cluster(tmp_path / "east", 1) as east, following(east, location) as moment, east.client(timeout=60) as db:
            moment()
            west.admin.create_standby(location)
            apply_stored(west, location)
            east.admin.create_keyspace("idle", shards=1)
            for number in range(3):
                db.put("last", str(number))
                moment()
        assert command(west, "promote") == 0
        with west.client(timeout=60) as db:
            assert db.incr("last") == 3


@pytest.mark.long
def test_a_promotion_that_cannot_tell_the_source_fails_with_its_result(s, capsys):
    (s.location / "promoted").touch()
    assert command(s.west, "promote", "--json") == 3
    printed = json.loads(capsys.readouterr().out)
    assert not printed["source_is_told"] and "may still take writes" in printed["error"]["message"]
    s.west.db.put("second", "2")


@pytest.mark.long
def test_each_command_can_be_repeated(s):
    for arguments in (
        ["create", s.location],
        ["dismiss"],
        ["promote", "--rehearsal"],
        ["create", s.location, "--replace", "--yes"],
        ["cancel"],
        ["stop-writes"],
        ["promote", "--accept-two-writable-sites"],
    ):
        assert [command(s.west, *arguments) for _ in range(2)] == [0, 0], arguments


@pytest.mark.long
def test_users_sizes_caches_and_keyspaces_follow(s):
    def sizes(admin):
        found = [each for each in admin.keyspaces() if each.state == "serving" and "standby-" not in each.name]
        return {each.name: (each.partition, each.max_bytes, each.when_full) for each in found}

    east, west = s.east.admin, s.west.admin
    west.add_user("local"), east.add_user("leaves"), east.add_user("stays")
    east.create_keyspace("ordered", partition="range", shards=2)
    east.create_keyspace("brief", shards=1)
    east.create_keyspace("cache", shards=1, max_bytes="1M", cache=True)
    east.set_size("default", 10_000)
    s.catch_up()
    assert sizes(west) == sizes(east) and len(west.users()) == 3
    east.remove_user("leaves"), east.grant("stays", "read"), east.drop_keyspace("brief"), east.drop_keyspace("cache")
    east.set_size("default", 0)
    s.east.db.put_many({f"large:{number}": bytes(5000) for number in range(9)})
    east.set_size("default", 10_000)
    east.set_size("ordered", "1M", cache=True)
    until(lambda: s.catch_up() and sizes(west) == sizes(east))
    assert west.users()[1:] == east.users() and west.users()[0].name == "local"
    assert ["may still be running" in each for each in west.promote_standby().warnings] in ([], [True])
    assert s.west.db.count(prefix="large:") == 9
    with pytest.raises(KeyspaceFull):
        s.west.db.put("more", bytes(5000))


@pytest.mark.long
@pytest.mark.parametrize("is_readable", [True, False])
def test_a_promotion_that_cannot_tell_the_source_says_so(s, is_readable):
    (s.location / "promoted").touch()  # unlike a missing right, this also stops root
    s.east.db.put("second", "2")
    s.moment()
    result = s.west.admin.promote_standby(without_location=not is_readable)
    assert not result.source_is_told and "may still take writes" in result.warnings[0]
    assert result.problems == result.warnings[:is_readable]  # --without-location accepts it
    assert s.west.db.incr("second") == (3 if is_readable else 1)


@pytest.mark.long
def test_a_damaged_change_is_never_skipped_and_does_not_stop_the_source(s):
    s.east.db.put("second", "2")
    s.moment()
    flip(max(s.location.glob("changes/*/*")))
    s.east.db.put("third", "3")
    s.moment()
    assert command(s.west, "promote")
    assert not (s.location / "promoted").exists()
    s.east.admin.create_backup(s.location)
    s.catch_up()
    assert dict(s.west.db.scan()) == dict(s.east.db.scan())


@pytest.mark.long
def test_a_switch_moves_an_asyncio_client_and_ends_locks_jobs_and_caches(s, tmp_path):
    async def program():
        async with AsyncClient(s.east.addresses + s.west.addresses, cluster_id=s.east.id, timeout=60) as db:
            lock = db.lock("lock", ttl=600)
            await lock.acquire()
            await db.queue("jobs").put("x")
            job = await db.queue("jobs").take()
            for _ in range(50):  # it now calls the nodes directly
                await db.incr("counter")
            await asyncio.to_thread(s.west.admin.switch_standby, s.east.admin)
            with pytest.raises(ReadOnly):
                await db.incr("counter")
            assert await db.incr("counter") == 51
            with pytest.raises(LockLost):
                await lock.extend()
            with pytest.raises(LeaseLost):
                await job.finish()

    s.east.admin.create_keyspace("cache", shards=1, max_bytes="1M", cache=True)
    with s.east.client(keyspace="cache", timeout=60) as cache, following(s.west, tmp_path / "from-west") as moment:
        cache.put("outdated", "x")
        moment()
        with pytest.raises(InvalidArgument, match="own standby"):
            s.east.admin.create_standby(tmp_path / "from-west", replace=True)
        asyncio.run(program())
        assert [command(s.east, "switch", "--from", s.west.addresses[0]) for _ in range(2)] == [0, 0]
        assert (s.east.db.get("counter"), cache.get("outdated")) == (b"51", None)


@pytest.mark.long
def test_writes_are_stopped_and_resumed_by_hand(s, capsys):
    assert command(s.east, "stop-writes") == command(s.east, "stop-writes") == 0
    assert all(map(capsys.readouterr().out.__contains__, ("is now read-only", "was read-only")))
    with pytest.raises(ReadOnly, match="resume-writes"):
        s.east.db.put("second", "2")
    assert command(s.east, "resume-writes", "--json") == 0
    expected = {"cluster_id": s.east.id, "is_changed": True, "warnings": [], "problems": []}
    assert json.loads(capsys.readouterr().out) == expected
    assert s.east.db.incr("first") == 2


@pytest.mark.long
def test_the_warning_of_a_promotion_without_the_location_can_be_dismissed(s, capsys):
    assert command(s.west, "promote", "--without-location") == 0
    assert s.west.admin.status().site.untold == [s.east.id]
    assert command(s.west, "dismiss") == command(s.west, "dismiss") == 0
    assert capsys.readouterr().out.endswith("are dismissed.\nThere is no such warning.\n")
    assert not s.west.admin.status().advice
    s.moment()
    assert s.east.db.incr("first") == 2


@pytest.mark.long
def test_the_check_names_each_problem_and_changes_nothing(s, tmp_path, capsys):
    def subjects(*options):
        code = command(s.west, "check", "--json", *options)
        found = json.loads(capsys.readouterr().out)
        assert code == bool(found["problems"]) and all(each["remedy"] for each in found["problems"])
        return sorted({each["subject"] for each in found["problems"]})

    def roles():
        return [world.admin._site(None).cluster.topology().role for world in (s.east, s.west)]

    source = "--from", s.east.addresses[0]
    assert subjects() == ["data", "way back"]
    stop = threading.Event()
    with following(s.west, tmp_path / "from-west"), ThreadPoolExecutor(1) as thread:
        try:
            thread.submit(s.west.admin.run_standby, s.location, stop=stop)
            until(lambda: not subjects(*source), timeout_s=90)
            before = roles()
            assert subjects("--from", s.west.addresses[0]) == ["source"]
            assert subjects("--key-file", write_key(tmp_path / "key")) == ["location", "way back"]
            assert not list(s.location.glob("promoted/*")) and roles() == before
            (s.location / "promoted").rmdir()
            (s.location / "promoted").touch()  # unlike a missing right, this also stops root
            assert subjects() == ["location"]
        finally:
            stop.set()
    assert command(s.east, "check") == 1 and "Problem (role)" in capsys.readouterr().out


@pytest.mark.long
def test_a_promotion_asks_for_a_missing_key_and_says_at_once_what_it_waits_for(s, tmp_path):
    with open_objects(with_key(tmp_path / "encrypted", write_key(tmp_path / "key"))).locked():
        pass
    with pytest.raises(InvalidArgument, match="--key-file") as refusal:
        s.west.admin.promote_standby(tmp_path / "encrypted")
    assert "--without-location" not in str(refusal.value)

    def interrupt(progress):
        raise KeyboardInterrupt(progress.warning)

    with mock_s3() as server, pytest.raises(KeyboardInterrupt, match=r"Waiting for the location.*--without-location"):
        server.fault = lambda method, key: 503
        s.west.admin.promote_standby(LOCATION, on_progress=interrupt)


@pytest.mark.long
def test_a_promotion_stops_at_its_limit_and_can_be_repeated(s, capsys):
    with mock_s3() as server:
        server.fault = lambda method, key: 503
        assert command(s.west, "promote", LOCATION, "--timeout", "1") == 3
    assert "Stopped after 1 s. Nothing was changed." in capsys.readouterr().err
    assert command(s.west, "promote", "--timeout", "10m") == 0
    s.west.db.put("second", "2")


@pytest.mark.long
def test_a_promotion_warns_of_a_source_that_runs_and_of_an_old_moment(s):
    site = s.west.admin._site(None)
    source = StandbySource(site.cluster, s.location)
    first = source.last_points()
    s.moment()
    [warning] = _source_warnings(source, first, source.last_points(), is_rehearsal=False)
    assert "may still be running" in warning
    old = dataclasses.replace(first, taken_ms=first.taken_ms - 7_200_000)
    [warning] = _source_warnings(source, old, old, is_rehearsal=False)
    assert "2.0 h ago" in warning


def test_the_log_of_run_says_when_it_is_current_again(capsys, monkeypatch):
    monkeypatch.setattr("shardkv.cli.admin.backup_progress.show", Mock())
    moment, notice = Progress("following", stored_ms=1), Progress("following", notice="Copying.")
    with StandbyProgress(quiet=False, has_bar=False) as show:
        for progress in (moment, moment, notice, moment, moment):
            show(progress)
    assert [line.split()[0] for line in capsys.readouterr().err.splitlines()] == ["Applied", "Copying.", "Applied"]


@pytest.mark.long
def test_an_export_does_not_name_the_keyspace_of_the_positions(s, tmp_path, capsys):
    assert main(["export", str(tmp_path / "rows.jsonl"), "--router", s.west.addresses[0]]) == 0
    assert "Left out" not in capsys.readouterr().err


@pytest.mark.long
def test_a_site_whose_standby_has_taken_over_can_be_exported(s, tmp_path, capsys):
    s.east.db.put("a", "1")
    assert command(s.west, "promote") == 0
    until(lambda: getattr(s.east.admin.status().site, "role", None) == "superseded")
    assert main(["export", str(tmp_path / "rows"), "--prefix", "a", "--router", s.east.addresses[0]]) == 0
    assert "Exported 1 row." in capsys.readouterr().err
