"""`shardkv drop-range`, on a real cluster."""

import json
from dataclasses import dataclass

import pytest

from shardkv import Admin, InvalidRange, Table
from shardkv.cli.data import drop_range
from shardkv.cli.main import main
from tests.worlds.cluster import cluster_world


@dataclass
class Event:
    id: int
    kind: str


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Not the shared one, which would refuse earlier releases afterward."""
    with cluster_world(tmp_path_factory.mktemp("drops"), "--nodes", "1", "--shards", "1") as world:
        yield world


@pytest.fixture
def db(cluster):
    with cluster.client(keyspace=cluster.new_keyspace("hash", shards=2)) as client:
        yield client


@pytest.fixture
def drop(cluster, db, capsys):
    def run(*words):
        code = main(["drop-range", *words, "--router", cluster.address, "--keyspace", db.keyspace])
        return code, *capsys.readouterr()

    return run


def test_it_asks_and_names_the_consequences(db, drop):
    db.put_many(dict.fromkeys("abcde", "1"))
    code, _, said = drop("b", "d")
    assert code == 2 and db.count() == 5
    for part in "from b up to d", "no rows of a table or queue", "Watches", "starts over", "pass --yes":
        assert part in said
    code, result, _ = drop("b", "d", "--yes")
    assert code == 0 and "gone from 2 shards" in result
    assert json.loads(drop("e", "--all", "--yes", "--json")[1])["job"]["state"] == "done"
    assert [*db.scan(keys_only=True)] == [b"a", b"d"]


def test_a_missing_or_wrong_bound_drops_nothing(cluster, db, drop):
    db.put("b", "1")
    for words in [], ["--all"], ["--prefix", ""], ["a"], ["", "c"], ["c", "a"], ["a", "c" * 2000]:
        assert drop(*words, "--yes")[0] == 2
    with Admin(cluster.address) as admin, pytest.raises(InvalidRange, match="no stop"):
        admin.drop_range(db.keyspace, "a")
    assert db.count() == 1


def test_it_names_tables_and_queues_and_its_advice_works(cluster, db, drop, monkeypatch):
    monkeypatch.setattr(drop_range, "PAGE_KEYS", 3)
    db.put_many({f"{prefix}{number}": "" for prefix in ("a:", "z") for number in range(100)})
    db.table(Table("events", Event, key="id", indexes={"kind": "kind"})).put_many(Event(n, "x") for n in range(9))
    db.queue("mail").put("hello")
    said = drop("a", "r")[2]
    assert "table events, including its definition" in said and "queue mail" in said and "not checked" not in said
    assert "not checked" in drop("--prefix", "z")[2]

    last = next(db.scan(prefix="events:", reverse=True, keys_only=True))
    advice = drop(last.decode(), "f", "--yes")[2].split("`")[1].split()[1:]
    verify = ["table", "verify", "events", "--keyspace", db.keyspace, "--router", cluster.address]
    assert main(verify) != 0
    main([*advice, "--router", cluster.address])
    assert main(verify) == 0
