"""Clients of 0.4.0 and of today share a table."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace

import pytest

from shardkv import Client, Table, TableReport
from tests.releases.mixed_cluster import MixedCluster
from tests.worlds.releases import release
from tests.worlds.waiting import until

WITH_TABLES = "075c68f0"
"""Version 0.4.0."""

OLD_PROGRAM = """
import sys
from dataclasses import dataclass
from shardkv import Client, Table

@dataclass
class User:
    id: int
    email: str

with Client(sys.argv[1], keyspace=sys.argv[2], timeout=60) as db:
    users = db.table(Table("users", User, key="id", unique={"email": "email"}, indexes={"by_id": "id"}))
    users.put(User(int(sys.argv[3]), f"{sys.argv[3]}@x"))
    if sys.argv[3] == "3":
        users.drop_index("by_id", wait=0)
    print([user.id for user in users.index("email").scan()], users.verify().ok)
"""


@dataclass
class User:
    id: int
    email: str
    age: int = 0


@pytest.mark.long
def test_a_client_of_0_4_0_uses_a_table_with_a_history_and_a_migration(shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=2)

    def run_old(number):
        return release(WITH_TABLES).run(OLD_PROGRAM, shared_cluster.address, keyspace, str(number)).strip()

    assert run_old(1) == "[1] True"
    with Client(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        users = db.table(Table("users", User, key="id", unique={"email": "email"}))
        users.put(User(2, "2@x"))
        assert users.migrate(lambda user: replace(user, age=30), name="ages") == 2
        assert run_old(3) == "[1, 2, 3] True"
        assert users.update(3, age=40) and users.migrate(pytest.fail, name="ages") == 0
        assert [user.age for user in users.index("email").scan()] == [30, 30, 40] and users.verify().ok


OLD_WRITER = """
import sys
from dataclasses import dataclass
from itertools import count
from shardkv import Client, Table, UnsupportedFormat

@dataclass
class User:
    id: int
    email: str

with Client(sys.argv[1], keyspace=sys.argv[2]) as db:
    users = db.table(Table("users", User, key="id", unique={"email": "email"}, indexes={"by_id": ("id", "email")}))
    try:
        for number in count():
            users.put(User(number % 50, f"{number}@x"))
    except UnsupportedFormat as error:
        print(error.hint)
"""


@pytest.mark.long
def test_a_table_is_upgraded_while_a_client_of_0_4_0_writes(shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=4)
    old = release(WITH_TABLES)
    table = Table("users", User, key="id", unique={"email": "email"}, indexes={"by_id": ("id", "email")})
    with ThreadPoolExecutor() as pool, Client(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        users = db.table(table)
        writer = pool.submit(old.run, OLD_WRITER, shared_cluster.address, keyspace)
        try:
            until(lambda: users.count() == 50 or writer.done(), timeout_s=60)
            users.put(User(50, "new@x", age=1))
        finally:
            assert users.upgrade()
        assert writer.result().strip() == "Upgrade shardkv."
        assert users.verify() == TableReport(records=51)
        assert list(users.index("by_id").scan()) == list(users.scan())
        assert all(key.endswith(b"}") for key in db.scan(prefix="users:!by_id:", keys_only=True))


@pytest.mark.long
def test_a_client_of_0_4_0_uses_a_new_table_of_format_1(shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=2)
    table = Table("users", User, key="id", unique={"email": "email"}, indexes={"by_id": "id"}, initial_format=1)
    with Client(shared_cluster.address, keyspace=keyspace, timeout=60) as db:
        db.table(table).put(User(1, "1@x"))
    assert release(WITH_TABLES).run(OLD_PROGRAM, shared_cluster.address, keyspace, "2").strip() == "[1, 2] True"


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("order", [["node-1", "node-2", "router-1"], ["router-1", "node-1", "node-2"]])
def test_an_index_is_read_while_servers_of_0_4_0_are_upgraded(tmp_path, order):
    """They ignore `follow`, so the client reads the records."""
    stored = [User(number, "same@x") for number in range(30)]
    with closing(MixedCluster(tmp_path, partition="hash", nodes=2, routers=1, config="")) as world:
        world.commit = WITH_TABLES
        world.start()
        with world.client(timeout=60) as db:
            users = db.table(Table("users", User, key="id", indexes={"email": "email", "own": "id"}, tag=True))
            users.put_many(stored)
            for names in [[], *([name] for name in order)]:
                world.upgrade(*names)
                assert list(users.index("email").scan("same@x")) == stored
                assert [users.index("own").page(user.id).items[0] for user in stored] == stored
