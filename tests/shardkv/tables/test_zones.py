"""Times with and without a zone that meet in a key or an index cause one warning."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from shardkv import Client, Table
from shardkv.errors import ShardUnavailable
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


def warnings_in(caplog):
    return caplog.text.count("without a zone meet in the field at of the table visits")


IN_KEY = {"key": ("user", "at"), "unique": {}, "tag": True}
USES = {
    "count": ({}, lambda table, at: table.index("at").count(start=at)),
    "page": ({"tag_indexes": "at"}, lambda table, at: table.index("at").page(stop=at)),
    "unique": ({}, lambda table, at: table.index("at").get(at)),
    "scan": (IN_KEY, lambda table, at: [*table.scan("ann", start=at)]),
    "get": (IN_KEY, lambda table, at: table.get("ann", at)),
    "get_many": (IN_KEY, lambda table, at: table.get_many([("ann", at)])),
    "put": ({}, lambda table, at: table.put(Visit("bob", at))),
    "load": (IN_KEY, lambda table, at: table.load(Visit("ann", at + LATER * number) for number in range(9))),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(("stored", "other"), [(AWARE, NAIVE), (NAIVE, AWARE)])
def test_only_a_mix_warns_and_only_once(engine, caplog, use, stored, other):
    options, call = USES[use]
    table = engine.table(visits(**options))
    table.put(Visit("ann", stored))
    call(table, stored + LATER)
    assert warnings_in(caplog) == 0
    for _ in range(2):
        call(table, other + LATER)
        assert warnings_in(caplog) == 1


def test_the_times_of_another_program_count_even_if_the_query_finds_none(options, caplog, monkeypatch):
    monkeypatch.setattr("shardkv.tables.blocking.zones.SAMPLE_TIMEOUT_S", 60)
    with Client(**options, timeout=60) as db:
        db.table(visits()).put(Visit("ann", AWARE))
    with Client(**options, timeout=60) as db, db.transaction() as tx:
        assert tx.table(visits()).index("at").count(start=NAIVE + LATER) == 0
    assert warnings_in(caplog) == 1
    with Client(**options, timeout=60) as db:
        db.table(visits()).put(Visit("bob", NAIVE))
    assert warnings_in(caplog) == 2


def test_samples_that_fail_are_harmless_and_become_rare(tmp_path, monkeypatch):
    def scan(*bounds, **options):
        samples.append(bounds)
        raise ShardUnavailable("The shard is down.")

    samples = []
    with Engine.open(tmp_path, workers=0, durability="os") as engine:
        table = engine.table(visits(**IN_KEY))
        table.put(Visit("ann", AWARE))
        monkeypatch.setattr(Engine, "scan", scan)
        assert not any(table.get("bob", AWARE) for _ in range(100))
    assert len(samples) == 7
