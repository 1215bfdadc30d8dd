"""What a standby gets besides keys, and how its commands end when something is missing."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv import AsyncClient, InvalidArgument, KeyspaceFull, LeaseLost, LockLost, ReadOnly
from shardkv.backup.location.changes_format import MarkedRole
from shardkv.backup.results import Progress
from shardkv.cli.admin.standby import StandbyProgress
from shardkv.cli.main import main
from shardkv.standby.applier import taking_over
from shardkv.standby.promotion import _tell_source
from shardkv.standby.source import StandbySource
from shardkv.web.exposition import _add_cluster
from tests.shardkv.backup.world import GOLDEN_CHANGES, cluster, flip
from tests.worlds.following import following
from tests.worlds.waiting import until


@pytest.fixture
def s(tmp_path):
    """A standby that has its first copy. `catch_up` brings it to the present."""

    def apply():
        site = west.admin._site(None)
        with taking_over(site, site.cluster.topology().role, StandbySource(site.cluster, location)) as applier:
            applier.catch_up()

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
        apply()
        yield SimpleNamespace(
            east=east, west=west, location=location, moment=moment, catch_up=lambda: (moment(), apply())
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
    assert main(["cluster", "status", "--router", s.west.addresses[0]]) == 0
    assert "standby of cluster" in capsys.readouterr().out
    for world, arguments, reason in [
        (s.east, ["create", s.location, "--replace", "--yes"], "this very cluster"),
        (s.east, ["create", s.location / "typo"], "no stored moment"),
        (s.east, ["create", GOLDEN_CHANGES.with_name("changes-2")], "without standbys"),
        (s.east, ["promote"], "already takes writes"),
        (s.west, ["promote", "--accept-two-writable-sites"], "is a standby"),
        (s.west, ["promote", s.location / "typo"], "--without-location"),
        (s.west, ["switch", "--from", s.east.addresses[0]], "no way back"),
        (s.west, ["switch", "--from", s.west.addresses[0]], "--from leads to"),
    ]:
        assert command(world, *arguments) == 2
        assert reason in capsys.readouterr().err
    assert command(s.west, "promote") == 0
    assert "up to 20" in capsys.readouterr().out
    assert s.west.db.incr("second") == 3
    until(lambda: any("now read-only" in each.warning for each in s.moment.reports))
    assert command(s.east, "promote") == command(s.west, "create", s.location) == 2
    assert all(map(capsys.readouterr().err.__contains__, ("--accept-two-writable-sites", "has data")))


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
    assert not west.promote_standby().warnings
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
        s.east.admin.switch_standby(s.west.admin)
        assert (s.east.db.get("counter"), cache.get("outdated")) == (b"51", None)


def test_the_standby_of_a_standby_does_not_claim_to_stop_the_writable_site():
    applier = Mock()
    applier.source.cluster_id = "east"
    applier.positions.source_role = MarkedRole(follows="west", tag=b"tag")
    assert "cluster west" in _tell_source(applier, "north")


def test_the_log_of_run_says_when_it_is_current_again(capsys, monkeypatch):
    monkeypatch.setattr("shardkv.cli.admin.backup.show", Mock())
    moment, notice = Progress("following", stored_ms=1), Progress("following", notice="Copying.")
    with StandbyProgress(quiet=False, has_bar=False) as show:
        for progress in (moment, moment, notice, moment, moment):
            show(progress)
    assert [line.split()[0] for line in capsys.readouterr().err.splitlines()] == ["Applied", "Copying.", "Applied"]


@pytest.mark.long
def test_an_export_does_not_name_the_keyspace_of_the_positions(s, tmp_path, capsys):
    assert main(["export", str(tmp_path / "rows.jsonl"), "--router", s.west.addresses[0]]) == 0
    assert "Left out" not in capsys.readouterr().err
