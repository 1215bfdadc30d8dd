"""`shardkv drop-range`, on a real cluster."""

import json

import pytest

from shardkv import Admin, InvalidRange
from shardkv.cli.main import main


@pytest.fixture
def db(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace("hash", shards=2)) as client:
        yield client


@pytest.fixture
def drop(shared_cluster, db, capsys):
    def run(*words):
        code = main(["drop-range", *words, "--router", shared_cluster.address, "--keyspace", db.keyspace])
        return code, *capsys.readouterr()

    return run


def test_it_asks_and_names_the_consequences(db, drop):
    db.put_many(dict.fromkeys("abcde", "1"))
    code, _, said = drop("b", "d")
    assert code == 2 and db.count() == 5
    for part in "from b up to d", "dropped whole", "Watches", "starts over", "pass --yes":
        assert part in said
    code, result, _ = drop("b", "d", "--yes")
    assert code == 0 and "gone from 2 shards" in result
    assert json.loads(drop("e", "--all", "--yes", "--json")[1])["job"]["state"] == "done"
    assert [*db.scan(keys_only=True)] == [b"a", b"d"]


def test_a_missing_or_wrong_bound_drops_nothing(shared_cluster, db, drop):
    db.put("b", "1")
    for words in [], ["--all"], ["--prefix", ""], ["a"], ["", "c"], ["c", "a"], ["a", "c" * 2000]:
        assert drop(*words, "--yes")[0] == 2
    with Admin(shared_cluster.address) as admin, pytest.raises(InvalidRange, match="no stop"):
        admin.drop_range(db.keyspace, "a")
    assert db.count() == 1
