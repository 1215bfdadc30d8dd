"""Times with and without a zone never meet in a key or an index."""

import asyncio
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

import pytest

from shardkv import AsyncClient, Client, InvalidArgument, Table
from shardkv.errors import ShardUnavailable
from shardkv.tables.aio import zones
from shardkv_node.engine import Engine

NAIVE = datetime(2027, 1, 31)
AWARE = NAIVE.replace(tzinfo=UTC)
LATER = timedelta(hours=9)


@dataclass
class Visit:
    user: str
    at: datetime


@pytest.fixture(autouse=True)
def patient_samples(monkeypatch):
    for twin in "aio", "blocking":
        monkeypatch.setattr(f"shardkv.tables.{twin}.zones.SAMPLE_TIMEOUT_S", 60)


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
async def test_a_crowd_of_first_puts_shares_its_sample(options, monkeypatch, at):
    """With a sample each, they would time out, and let the puts pass."""

    def counted(*arguments, sample=zones._sample):
        samples.append(arguments)
        return sample(*arguments)

    samples = []
    async with AsyncClient(**options, timeout=60) as db:
        table = db.table(visits())
        await table.put(Visit("ann", AWARE - LATER))
        monkeypatch.setattr(zones, "_sample", counted)
        puts = (table.put(Visit(str(number), at + LATER * number)) for number in range(50))
        results = await asyncio.gather(*puts, return_exceptions=True)
    assert sum(isinstance(each, InvalidArgument) for each in results) == 50 * (at is NAIVE)
    assert at is NAIVE or len(samples) == 1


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


def test_a_query_notices_another_kind_at_its_bound(engine):
    times = [(NAIVE if number == 25 else AWARE) + LATER * number for number in range(50)]
    table = store_unchecked(engine, [Visit(str(at), at) for at in times])
    with pytest.raises(InvalidArgument, match="has times with and without"):
        table.index("at").page(start=times[24] + LATER / 2)


def test_samples_that_fail_stop_no_lookup_and_become_rare(tmp_path, monkeypatch):
    def scan(*bounds, **options):
        samples.append(bounds)
        raise ShardUnavailable("The shard is down.")

    samples = []
    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        table = engine.table(visits(**IN_KEY))
        table.put(Visit("ann", AWARE))
        monkeypatch.setattr(Engine, "scan", scan)
        assert not any(table.get("bob", AWARE) for _ in range(100))
        assert len(samples) == 8
