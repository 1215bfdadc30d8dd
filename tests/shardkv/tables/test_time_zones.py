"""Times with and without a zone never meet in a key or an index."""

import asyncio
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from shardkv import AsyncClient, Client, InvalidArgument, Table
from shardkv.errors import AuthError, ShardUnavailable
from shardkv.tables.aio import time_zones
from shardkv_node.engine import Engine

NAIVE = datetime(2027, 1, 31)
AWARE = NAIVE.replace(tzinfo=UTC)
LATER = timedelta(hours=9)


@dataclass
class Visit:
    user: str
    at: datetime


def visits(**options):
    return Table("visits", Visit, **{"key": "user", "unique": {"at": "at"}} | options)


IN_KEY = {"key": ("user", "at"), "unique": {}, "tag": True}
USES = {
    "count": ({}, lambda table, at: table.index("at").count(start=at)),
    "page": ({"tag_indexes": "at"}, lambda table, at: table.index("at").page(stop=at)),
    "unique": ({}, lambda table, at: table.index("at").get(at)),
    "scan": (IN_KEY, lambda table, at: [*table.scan("ann", start=at)]),
    "get": (IN_KEY, lambda table, at: table.get("ann", at)),
    "get_many": (IN_KEY, lambda table, at: table.get_many([("ann", at)])),
    "put": ({}, lambda table, at: table.put(Visit("bob", at))),
    "put for a new user": (IN_KEY, lambda table, at: table.put(Visit(str(at), at))),
    "load": (IN_KEY, lambda table, at: table.load(Visit("ann", at + LATER * number) for number in range(9))),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(("stored", "other"), [(AWARE, NAIVE), (NAIVE, AWARE)])
@pytest.mark.parametrize("is_first_call", [True, False])
def test_only_a_mix_is_refused(engine, use, stored, other, is_first_call):
    options, call = USES[use]
    table = engine.table(visits(**options))
    table.put(Visit("ann", stored))
    if not is_first_call:
        call(table, stored + LATER)
    before = [*table.scan()]
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=r"The field at of the table visits has times with\w* a zone, but"):
            call(table, other + LATER)
    assert [*table.scan()] == before
    call(table, stored + LATER)


def test_one_call_cannot_mix_them(engine):
    table = engine.table(visits())
    with pytest.raises(InvalidArgument, match="got times with and without"):
        table.put_many([Visit("ann", AWARE), Visit("bob", NAIVE)])
    with pytest.raises(InvalidArgument, match="got times with and without"):
        table.index("at").count(start=NAIVE, stop=AWARE + LATER)
    assert table.index("at").count(start=NAIVE) == table.index("at").count(start=AWARE) == 0


def test_the_times_of_another_program_count_even_if_the_query_finds_none(options):
    with Client(**options, timeout=60) as db:
        db.table(visits()).put(Visit("ann", AWARE))
    with Client(**options, timeout=60) as db, db.transaction() as tx, pytest.raises(InvalidArgument, match="zone"):
        tx.table(visits()).index("at").count(start=NAIVE + LATER)


@pytest.mark.parametrize("at", [AWARE, NAIVE])
async def test_a_crowd_of_first_puts_shares_its_search(options, monkeypatch, at):
    def counted(*arguments, search=time_zones._search):
        searches.append(arguments)
        return search(*arguments)

    searches = []
    async with AsyncClient(**options, timeout=60) as other, AsyncClient(**options, timeout=60) as db:
        table = db.table(visits())
        await other.table(visits()).put(Visit("ann", AWARE - LATER))
        monkeypatch.setattr(time_zones, "_search", counted)
        puts = (table.put(Visit(str(number), at + LATER * number)) for number in range(50))
        results = await asyncio.gather(*puts, return_exceptions=True)
    assert sum(isinstance(each, InvalidArgument) for each in results) == 50 * (at is NAIVE)
    assert at is NAIVE or len(searches) == 1


def with_zone(visit):
    return replace(visit, at=visit.at.replace(tzinfo=UTC))


def store_unchecked(engine, records):
    """Store records like a release that allows a mix."""
    engine.table(visits(unique={})).put_many(records)
    engine.table(visits()).add_indexes()
    return engine.table(visits())


@pytest.mark.parametrize("naive_count", [45, 50])
def test_a_migration_gives_old_times_a_zone(engine, naive_count):
    times = [(NAIVE if number < naive_count else AWARE) + LATER * number for number in range(50)]
    table = store_unchecked(engine, [Visit(str(at), at) for at in times])
    if naive_count < 50:
        for at in NAIVE, AWARE:
            with pytest.raises(InvalidArgument, match=r"has times with and without a zone.*migrate"):
                table.index("at").count(start=at)
        table.put(table.get(str(NAIVE)))  # it takes no new time
        table.put(Visit("new", AWARE - LATER))
    else:
        assert table.index("at").count(start=NAIVE) == 50
    assert table.migrate(with_zone) == naive_count
    with pytest.raises(InvalidArgument, match="got one without"):
        table.index("at").count(start=NAIVE)
    assert table.index("at").count(start=AWARE) == 50


@pytest.fixture
def short_searches(monkeypatch):
    for twin in "aio", "blocking":
        monkeypatch.setattr(f"shardkv.tables.{twin}.time_zones.SEARCH_KEYS", 3)


def test_queries_and_verify_notice_a_mix_in_the_middle(engine, short_searches):
    times = [(NAIVE if number == 25 else AWARE) + LATER * number for number in range(50)]
    table = store_unchecked(engine, [Visit(str(at), at) for at in times])
    for query in table.index("at").page, table.index("at").count:
        with pytest.raises(InvalidArgument, match="has times with and without"):
            query(start=times[20])
    [problem] = table.verify(repair=True).problems
    assert (problem.kind, problem.is_repaired) == ("zones", False)
    assert b":" + times[25].isoformat().encode() in problem.key
    assert "migrate" in problem.message
    table.migrate(with_zone)
    assert table.verify().ok


def test_count_and_verify_notice_a_mix_in_the_key(engine, short_searches):
    table = engine.table(visits(**IN_KEY))
    table.put_many(Visit("ann", AWARE + LATER * number) for number in range(50))
    [(key, value)] = engine.scan(prefix="visits:{ann#}2027-02-09", limit=1)
    engine.put(key.replace(b"Z", b""), value.replace(b"Z", b""))
    with pytest.raises(InvalidArgument, match="has times with and without"):
        table.count("ann", start=AWARE)
    assert [problem.kind for problem in table.verify().problems] == ["zones"]


@dataclass
class Task:
    user: str
    done: datetime | None = None


@pytest.mark.long
def test_a_write_finds_the_only_time_among_none(engine):
    table = engine.table(Table("tasks", Task, key="user", indexes={"done": ("user", "done")}))
    table.put_many(Task(f"{number:04}", AWARE if number == 1100 else None) for number in range(2200))
    with pytest.raises(InvalidArgument, match="got one without"):
        table.put(Task("new", NAIVE))


@dataclass
class Job:
    id: int
    queue: str
    locked_until: datetime | None = None


@pytest.mark.parametrize("tag_indexes", [(), "locked"])
def test_writes_do_not_keep_searching_an_index_that_has_only_none(tmp_path, monkeypatch, short_searches, tag_indexes):
    def counted(*arguments, scan=Engine.scan, **options):
        scans.append(arguments)
        return scan(*arguments, **options)

    scans = []
    declared = Table("jobs", Job, key="id", indexes={"locked": ("queue", "locked_until")}, tag_indexes=tag_indexes)
    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        jobs = engine.table(declared)
        jobs.put_many(Job(number, "ab"[number % 2]) for number in range(100))
        monkeypatch.setattr(Engine, "scan", counted)
        for number in range(10):
            jobs.update(number, locked_until=AWARE)
            jobs.update(number, locked_until=None)
        assert len(scans) <= 6
        jobs.update(1, locked_until=NAIVE)
        with pytest.raises(InvalidArgument, match="got one with a zone"):
            jobs.update(2, locked_until=AWARE)


@dataclass
class Reading:
    tenant: str
    device: str
    at: datetime


def test_a_tenant_compares_with_its_own_times(tmp_path, monkeypatch):
    def scan_as_tenant(engine, start, stop, scan=Engine.scan, **options):
        if not start.startswith(b"readings:{ann#}"):
            raise AuthError("Denied.")
        return scan(engine, start, stop, **options)

    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        table = engine.table(Table("readings", Reading, key=("tenant", "device", "at"), tag=True))
        table.put(Reading("ann", "old", AWARE))
        monkeypatch.setattr(Engine, "scan", scan_as_tenant)
        with pytest.raises(InvalidArgument, match="got one without"):
            table.put(Reading("ann", "new", NAIVE))
        table.put(Reading("ann", "new", AWARE))


@pytest.mark.parametrize("use", ["get", "get_many", "put for a new user"])
def test_a_call_fails_with_its_search_and_needs_only_one(tmp_path, monkeypatch, use):
    options, call = USES[use]
    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        table = engine.table(visits(**options))
        table.put(Visit("ann", AWARE))
        with monkeypatch.context() as patch:
            patch.setattr(Engine, "scan", Mock(side_effect=ShardUnavailable("The shard is down.")))
            for _ in range(5):
                with pytest.raises(ShardUnavailable):
                    call(table, NAIVE)
        call(table, AWARE + LATER)
        monkeypatch.setattr(Engine, "scan", Mock(side_effect=ShardUnavailable("The shard is down.")))
        call(table, AWARE + 2 * LATER)
