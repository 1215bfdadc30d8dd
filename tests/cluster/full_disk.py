"""A cluster on a disk that fills up, for `test_full_disk`. Run as root inside a mount namespace of its own:

    unshare --mount --propagation private python -m tests.cluster.full_disk DIRECTORY

Exit code 77: nothing could be mounted.
"""

import os
import sys
from pathlib import Path

from shardkv import Client
from shardkv.errors import DiskFull, ShardKVError
from tests.node.engine.real_faults import mount
from tests.worlds.cluster import ClusterWorld, cluster_world
from tests.worlds.waiting import until

CONFIG = """
[engine]
disk_reserve_bytes = 33554432
memtable_bytes_max = 4194304
compaction_bytes_max = 8388608
[launcher]
restart_first_ms = 50
"""


def fill(db: Client) -> None:
    """Write until the disk is full."""
    try:
        for number in range(100_000):
            db.put_many({f"k{number}-{part}": os.urandom(50_000) for part in range(20)})
    except DiskFull:
        return
    raise AssertionError("the disk is never full")


def works(call: object) -> bool:
    try:
        call()  # type: ignore[operator]
    except ShardKVError:
        return False
    return True


def story(world: ClusterWorld, disk: Path) -> None:
    with world.client(timeout=5) as db:
        db.put("a", "1")
        fill(db)
        db.delete("k0-0")
        db.delete_range(prefix="k")
        until(lambda: works(lambda: db.put("b", "2")), what="room after the deletes")
        until((world.data_dir / "node-1" / "ballast").exists, what="the ballast of the node")
        until((world.data_dir / "meta" / "ballast").exists, what="the ballast of the metadata process")
        with open(disk / "junk", "wb", buffering=0) as junk:
            while works_on_disk(junk.fileno()):
                pass
        world.kill("meta", "node-1")
        until(lambda: works(lambda: db.get("a")), what="reads after a restart on a disk without a byte left")
        assert (db.get("a"), db.get("b")) == (b"1", b"2")
        (disk / "junk").unlink()
        until(lambda: works(lambda: db.put("c", "3")), what="writes once there is space")


def works_on_disk(descriptor: int) -> bool:
    try:
        os.write(descriptor, bytes(4096))
    except OSError:
        return False
    return True


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    mount("-t", "tmpfs", "-o", "size=128m", "none", str(directory))
    with cluster_world(directory, "--nodes", "1", config=CONFIG) as found:
        story(found, directory)
