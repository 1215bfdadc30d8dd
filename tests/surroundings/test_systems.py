"""Other operating systems and file systems, imitated by hiding what they lack."""

import errno
import fcntl
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shardkv import StorageError
from shardkv.base import data_directory, system
from shardkv_node.engine import Engine
from tests.surroundings.programs import run_python
from tests.worlds.cluster import cluster_world

HIDE = """
import os, select, signal, socket, sys, types
def hide(module, names):
    for name in names.split():
        vars(module).pop(name, None)
"""
WINDOWS = """
import asyncio
loop = asyncio.new_event_loop()
for name in "resource fcntl termios pwd grp uvloop".split():
    sys.modules[name] = None
hide(signal, "ITIMER_REAL ITIMER_VIRTUAL ITIMER_PROF getitimer SIGHUP SIGKILL SIGSTOP SIGCHLD")
hide(socket, "AF_UNIX SOCK_NONBLOCK SO_PEERCRED SO_RCVTIMEO TCP_USER_TIMEOUT")
hide(os, "geteuid get_blocking fork register_at_fork O_CLOEXEC O_NOFOLLOW O_DIRECTORY")
hide(select, "poll")
from shardkv.base import system
system.sys, system.IS_UNIX = types.SimpleNamespace(platform="win32"), False
from shardkv import Admin, AsyncClient, Client
address, keyspace, secret = sys.argv[1:]
sys.unraisablehook = lambda failure: os._exit(1)  # of the thread that connects to nodes
async def count():
    async with AsyncClient(address, keyspace=keyspace, timeout=30) as db:
        return [await db.incr("n") for _ in range(50)][-1]
with Client(address, keyspace=keyspace, timeout=30) as db, Admin(address, secret_file=secret) as admin:
    print([db.incr("n") for _ in range(50)][-1], loop.run_until_complete(count()), len(admin.nodes()))
"""
MACOS = """
hide(os, "pipe2 fdatasync posix_fallocate posix_fadvise pidfd_open waitid sched_getaffinity")
os.process_cpu_count = os.cpu_count  # as `os` defines it without that function
hide(socket, "SOCK_NONBLOCK SO_PEERCRED TCP_USER_TIMEOUT TCP_KEEPIDLE")
from shardkv.base import system
system.sys, system.HAS_PROC = types.SimpleNamespace(platform="not linux", maxsize=sys.maxsize), False
"""


def test_clients_need_nothing_that_windows_lacks(shared_cluster, tmp_path):
    secret = tmp_path / "secret"
    secret.write_bytes((shared_cluster.data_dir / "run/secret").read_bytes())
    secret.chmod(0o666)  # as Windows reports it
    output = run_python(HIDE + WINDOWS, shared_cluster.address, shared_cluster.new_keyspace(shards=1), secret)
    assert output == "50 100 3"


@pytest.mark.long
def test_a_cluster_needs_nothing_that_macos_lacks(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(HIDE + MACOS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(system, "HAS_PROC", False)
    with cluster_world(tmp_path, "--nodes", "1") as world, world.client(timeout=30) as db:
        db.put("k", "v")
        assert "/" not in world.records()["node-1"]["birth"]
        world.kill("node-1")
        assert db.get("k") == b"v"
        world.run("cluster", "restart", "--rolling", "--data-dir", str(world.data_dir))
        assert all(process["memory_bytes"] for process in world.status()["processes"])
        world.run("cluster", "down", "--data-dir", str(world.data_dir))
        assert not world.launcher_lives and "Traceback" not in world.logs()


@pytest.mark.long
@pytest.mark.parametrize("options", ["darwin", "win32 -p shardkv.client -p shardkv.admin"])
def test_the_code_type_checks_for_other_systems(tmp_path, options):
    command = [sys.executable, "-m", "mypy", "--cache-dir", tmp_path, "--platform", *options.split()]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_on_macos_a_write_waits_for_the_drive(tmp_path, monkeypatch):
    monkeypatch.setattr(system, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync := Mock())
    monkeypatch.setattr(os, "fsync", plain_sync := Mock())
    monkeypatch.delattr(os, "posix_fallocate")
    with Engine.open(tmp_path, workers=0) as engine:
        full_sync.reset_mock()
        engine.put("k", "v")
        assert full_sync.call_args.args[1] == 51 and not plain_sync.called
        full_sync.side_effect = OSError(errno.ENOTSUP, "not on this file system")
        engine.put("k", "v")
        assert plain_sync.called
        full_sync.side_effect = OSError(errno.EIO, "the drive failed")
        with pytest.raises(StorageError, match="the drive failed"):
            engine.put("k", "v")


def test_a_directory_that_cannot_be_synced_warns_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(data_directory, "_unsynced_devices", set())
    monkeypatch.setattr(os, "fsync", sync := Mock(side_effect=OSError(errno.EINVAL, "not supported")))
    data_directory.make_directory(tmp_path / "a/b")
    assert caplog.text.count("directory_sync_not_supported") == 1
    sync.side_effect = OSError(errno.EIO, "failed")
    with pytest.raises(OSError, match="failed"):
        data_directory.sync_directory(tmp_path)


def test_without_hard_links_all_get_the_same_secret(tmp_path, monkeypatch):
    def secret(_):
        data_directory.make_secret(tmp_path / "secret")
        return data_directory.read_secret(tmp_path / "secret")

    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, "not supported")))
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(secret, range(4)))) == 1
