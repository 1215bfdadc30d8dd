"""The fixture `shardkv_cluster`, used by tests of a project of its own."""

import re
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]

GUIDE = Path(__file__).parents[2] / "docs" / "web-applications.md"

TESTS = """
import pytest
from shardkv import Client, DeadlineExceeded, ShardKVError

def test_a_killed_node_comes_back(shardkv_cluster):
    db = shardkv_cluster.client()
    db.put("k", "v")
    assert shardkv_cluster.kill_node() == "node-1"
    assert db.get("k", timeout=30) == b"v"

def test_the_next_test_has_an_empty_keyspace_and_a_node_that_hangs(shardkv_cluster):
    with Client(shardkv_cluster.address, keyspace=shardkv_cluster.keyspace) as db:
        assert db.count() == 0
        with shardkv_cluster.pause_node(), pytest.raises(ShardKVError):
            db.put("k", "v", timeout=0.3)
        db.put("k", "w", timeout=30)
        shardkv_cluster.pause_node()  # and is resumed after the test

def test_a_node_is_added(shardkv_cluster):
    db = shardkv_cluster.client(timeout=30)
    db.put_many({str(number): "v" for number in range(100)})
    assert shardkv_cluster.add_node() == "node-2"
    assert shardkv_cluster.nodes == ["node-1", "node-2"]
    assert db.count() == 100
    with pytest.raises(ShardKVError, match="There is no node 'node-9'; known are node-1, node-2"):
        shardkv_cluster.kill_node("node-9")

def test_and_removed_after_the_test(shardkv_cluster):
    assert shardkv_cluster.nodes == ["node-1"]

"""


@pytest.mark.long
def test_each_test_gets_the_cluster_as_new(pytester: pytest.Pytester) -> None:
    (example,) = re.findall(r"^```python\n(def test_.*?)^```", GUIDE.read_text(), re.M | re.S)
    pytester.makeini("[pytest]\nshardkv_nodes = 1\n")
    pytester.makepyfile(TESTS + example)
    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=5)


@pytest.mark.long
@pytest.mark.parametrize(("line", "partition"), [("", "hash"), ("shardkv_partition = range", "range")])
def test_the_keyspace_has_several_shards_of_the_chosen_kind(pytester, line, partition):
    pytester.makeini(f"[pytest]\nshardkv_nodes = 1\n{line}\n")
    pytester.makepyfile(f"""
        from shardkv import Admin

        def test_shards(shardkv_cluster):
            with Admin() as admin:
                assert [each.partition for each in admin.shards(shardkv_cluster.keyspace)] == [{partition!r}] * 16
        """)
    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=1)


def test_pytest_finds_the_fixture(pytester: pytest.Pytester) -> None:
    done = pytester.runpytest_inprocess("--fixtures")
    done.stdout.fnmatch_lines(["shardkv_cluster -- *", "    A real shardkv cluster with an empty keyspace*"])


@pytest.mark.long
def test_a_run_without_the_fixture_loads_no_client(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import sys

        def test_nothing():
            assert "shardkv.pytest_plugin" in sys.modules
            assert not {"shardkv.client", "msgspec"} & set(sys.modules)
        """
    )
    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=1)


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 3])
def test_nodes_can_be_wiped_only_with_replicas(pytester: pytest.Pytester, replicas: int) -> None:
    pytester.makeini(f"[pytest]\nshardkv_replicas = {replicas}\n")
    pytester.makepyfile(
        """
        import time
        from shardkv import Admin

        def test_wipe(shardkv_cluster):
            db = shardkv_cluster.client(timeout=30)
            for count, name in enumerate(shardkv_cluster.nodes, 1):
                (mark := shardkv_cluster.data_dir / name / "mark").touch()
                shardkv_cluster.wipe_node(name)
                assert db.incr("wipes") == count and not mark.exists()
            with Admin(shardkv_cluster.address) as admin:  # a full keyspace does not fail the teardown
                db.put("large", bytes(200_000))
                admin.set_size(shardkv_cluster.keyspace, max_bytes=100_000)
                while not any(each.is_full for each in admin.keyspaces()):
                    time.sleep(0.05)
        """
    )
    done = pytester.runpytest_subprocess("-p", "no:xdist")
    done.stdout.fnmatch_lines(["*1 passed in*" if replicas == 3 else "E*node-1 has the only copy*"])


WITHOUT_ADDRESS = """
import asyncio, dataclasses, os, subprocess, sys
import pytest
from shardkv import Admin, AsyncClient, Client, ClusterMismatch, Table

REAL = os.environ["SHARDKV_ROUTER"]
at_import, connected = Client(), Client()
for _ in range(200):  # it also connects to the nodes
    connected.get("key")
admin, awaited, typed = Admin(), AsyncClient(), Client(codec="json")
Note = dataclasses.make_dataclass("Note", [("id", int), ("text", str)])
notes, jobs = typed.table(Table("notes", Note, key="id", indexes={"text": "text"})), typed.queue("jobs")
notes.put(Note(1, "real"))

@pytest.fixture(scope="class")
def catalog(shardkv_cluster_factory):
    with shardkv_cluster_factory() as cluster:
        yield cluster

class TestInside:
    def test_clients_and_commands(self, catalog, shardkv_cluster):
        with Client() as db:
            db.put("client", "")
        subprocess.run([sys.executable, "-m", "shardkv", "put", "command", ""], check=True)
        assert shardkv_cluster.client().count() == 2
        with Client(REAL) as db:
            assert db.get("key") == b"real"
        for early in at_import, connected:
            assert not early.delete("key") and early.count() == 2
        assert asyncio.run(awaited.count()) == 2
        with pytest.raises(ClusterMismatch, match="created before the test"):
            admin.nodes()
        notes.put(Note(2, "test"))
        jobs.put("job")
        assert [*notes.index("text").scan()] == [Note(2, "test")]
        assert shardkv_cluster.client().count(prefix="queue:") and shardkv_cluster.client().exists("notes:!definition")

    def test_the_wider_block_applies_again(self, catalog):
        with Client() as db:
            assert (db.keyspace, db.count()) == (catalog.keyspace, 0)
        assert (at_import.keyspace, notes.count()) == (catalog.keyspace, 0)

def test_outside():
    assert os.environ["SHARDKV_ROUTER"] == REAL and os.environ["SHARDKV_CLUSTER_ID"]
    with at_import, connected:
        assert at_import.get("key") == connected.get("key") == b"real" and not connected.count(prefix="queue:")
    with typed, admin:
        assert [*notes.index("text").scan()] == [Note(1, "real")]
"""


@pytest.mark.long
def test_a_client_without_an_address_never_uses_the_real_cluster(pytester, shared_cluster, monkeypatch) -> None:
    keyspace = shared_cluster.new_keyspace()
    with shared_cluster.client(keyspace=keyspace) as db:
        db.put("key", "real")
        monkeypatch.setenv("SHARDKV_CLUSTER_ID", db._locator.bond_fields[0])
    monkeypatch.setenv("SHARDKV_ROUTER", f"shardkv://{shared_cluster.address}/{keyspace}")
    pytester.makeini("[pytest]\nshardkv_nodes = 1\n")
    pytester.makepyfile(WITHOUT_ADDRESS)
    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=3)
