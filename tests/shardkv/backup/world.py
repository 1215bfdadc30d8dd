"""Data to back up, and ways to compare it."""

import contextlib
import itertools
import random
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from shardkv import Admin
from shardkv.backup import list_backups
from tests.worlds.cluster import SMALL_ENGINE
from tests.worlds.waiting import until
from tests.worlds.wired_cluster import wired_cluster

GOLDEN = Path(__file__).parent / "golden" / "format-1"
GOLDEN_CHANGES = GOLDEN.with_name("changes-1")
GOLDEN_KEY = bytes(range(100, 132)).hex()
"""Of the encrypted golden locations."""
MANIFEST = "backups/000002-*/manifest"
KINDS = [MANIFEST, "backups/000002-*/*.dump", "tables/*/*.sst"]


@contextlib.contextmanager
def cluster(directory, nodes, config=SMALL_ENGINE):
    directory.mkdir(exist_ok=True)
    with (
        wired_cluster(directory, partition="hash", nodes=nodes, routers=1, config=config) as world,
        Admin(world.addresses, timeout=60) as world.admin,
    ):
        yield world


def fill(world, keyspace, rows=300, size=100):
    """Write rows to tables, then leave overwrites, deletes and dedupe records in memory."""
    rng = random.Random(1)
    with world.client(keyspace=keyspace, timeout=60) as db:
        db.put_many({f"key-{number:05}": rng.randbytes(size) for number in range(rows)})
        world.admin.compact()
        db.put("key-00001", "overwritten")
        db.delete("key-00002")
        db.incr("counter", 7)
        db.put(b"\xff\0", b"")


def contents(world, keyspace):
    """Return every key with its value and version."""
    with world.client(keyspace=keyspace, timeout=60) as db:
        return db.get_many(list(db.scan(keys_only=True)), with_version=True)


def lose(world, directory, node):
    """Lose the disk of a node, and accept that."""
    world.kill(node)
    shutil.rmtree(directory / node)
    until(lambda: world.admin.recover([node]), timeout_s=60)


def states(location):
    return [backup.state for backup in list_backups(location)]


def wait_only(world, *keyspaces):
    until(lambda: {each.name for each in world.admin.keyspaces()} == {*keyspaces}, what="the removal of stagings")


class Interrupted(Exception):
    pass


@contextlib.contextmanager
def sequence(world, keyspaces):
    """Write the keys 0, 1, 2 ... one at a time, to these keyspaces in turn. Yields the acknowledged ones."""
    written, stop = [], threading.Event()

    def write():
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(world.client(keyspace=name, timeout=60)) for name in keyspaces]
            for number, db in enumerate(itertools.cycle(clients)):
                db.put(str(number), "x" * 200)
                written.append(number)
                if stop.wait(0.003):
                    return

    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(write)
        try:
            until(lambda: len(written) > 5)
            yield written
        finally:
            stop.set()
            writing.result()


def check_sequence(world, location, cuts, keyspaces):
    """`cuts`: for each backup, how many writes were acknowledged before it started, and its id."""
    for before, id in cuts:
        world.admin.restore_backup(location, id, replace=True)
        found = sorted(int(key) for name in keyspaces for key in contents(world, name))
        assert found == list(range(len(found))), id
        assert len(found) >= before


def killed_at(step, world, *arguments):
    """Return False if the command has fewer steps."""
    command = [sys.executable, "-m", "tests.shardkv.backup.killed_command", str(step), "backup", *map(str, arguments)]
    code = subprocess.run([*command, "--router", world.addresses[0]], timeout=120).returncode
    assert code in (0, -signal.SIGKILL)
    return code != 0


def flip(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def files(location):
    return {path for path in location.rglob("*") if path.is_file() and path.name not in ("lock", ".gitignore")}


def write_key(path, key=GOLDEN_KEY):
    path.touch(0o600)
    path.write_text(f"{key}\n")
    return path
