"""Compaction on request: deleted and overwritten rows give their disk space back, while the cluster is in use."""

import json
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv import Admin, InvalidArgument
from tests.worlds.cluster import ClusterWorld, cluster_world, shardkv
from tests.worlds.terminal import terminal
from tests.worlds.waiting import until

ROWS = 2000
VALUE_BYTES = 2000
LIVE_BYTES = ROWS * VALUE_BYTES


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    with cluster_world(tmp_path_factory.mktemp("compact"), "--nodes", "2", "--shards", "4") as started:
        yield started


@pytest.fixture
def in_use(world: ClusterWorld) -> Iterator[None]:
    """A client that reads and writes all the time. Space that comes back meanwhile is not that of an idle cluster."""
    stop, errors = threading.Event(), []

    def use() -> None:
        with world.client(timeout=5) as db:
            number = 0
            while not stop.wait(0.001):
                number += 1
                db.put("busy", str(number))
                if db.get("busy") != str(number).encode():
                    errors.append(number)

    thread = threading.Thread(target=use)
    thread.start()
    yield
    stop.set()
    thread.join()
    assert not errors


def overwrite(world: ClusterWorld) -> None:
    """Write every row four times."""
    with world.client(timeout=30) as db:
        for _ in range(4):
            db.put_many({f"{number:04d}": os.urandom(VALUE_BYTES) for number in range(ROWS)})


def disk_bytes(world: ClusterWorld, node: str = "*") -> int:
    """Space that the stores use."""
    total = 0
    for path in Path(world.data_dir).glob(f"{node}/store/**/*"):
        try:
            total += path.stat().st_size
        except FileNotFoundError:
            continue  # just deleted
    return total


@pytest.mark.long
@pytest.mark.usefixtures("in_use")
def test_overwritten_rows_give_their_space_back(world: ClusterWorld) -> None:
    overwrite(world)
    used = disk_bytes(world)
    with Admin(world.address) as admin:
        first = admin.compact(["node-1"])
        assert [each.node for each in first] == ["node-1"]
        both = [*first, *admin.compact("node-2")]
    freed = sum(each.bytes_before - each.bytes_after for each in both)
    assert {each.state for each in both} == {"done"}
    assert freed > 2 * LIVE_BYTES
    until(lambda: disk_bytes(world) < used - 2 * LIVE_BYTES)
    with world.client(timeout=30) as db:
        assert db.count("0", "9") == ROWS


@pytest.mark.usefixtures("in_use")
def test_the_nodes_finish_what_was_interrupted(world: ClusterWorld, tmp_path: Path) -> None:
    overwrite(world)
    used = disk_bytes(world)
    with terminal("cluster", "compact", "--router", world.address, home=tmp_path) as shown:
        shown.wait_for(r"compacting, \d/2 nodes done")
        shown.process.send_signal(signal.SIGINT)
        shown.wait_for(r"The nodes finish in the background\.|Freed")
    until(lambda: disk_bytes(world) < used - 2 * LIVE_BYTES)


def test_only_nodes_of_the_cluster_can_be_named(world: ClusterWorld) -> None:
    with Admin(world.address) as admin, pytest.raises(InvalidArgument, match=r"no node node-7\. Valid: node-1, node-2"):
        admin.compact(["node-1", "node-7"])


@pytest.mark.long
def test_a_node_that_is_down_is_named_and_the_others_are_compacted(world: ClusterWorld) -> None:
    overwrite(world)
    world.kill("launcher", "node-2")
    done = subprocess.run(
        shardkv("cluster", "compact", "--json", "--router", world.address), capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 3
    assert "node-2 was not compacted: Cannot connect" in done.stderr
    found = json.loads(done.stdout)
    assert [each["state"] for each in found["nodes"]] == ["done", "not answering"]
    assert found["freed_bytes"] == found["nodes"][0]["freed_bytes"] > LIVE_BYTES // 4  # it has about half of the keys
