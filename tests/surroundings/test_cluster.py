"""A cluster whose files, sockets and ports change under it."""

import asyncio
import errno
import json
import os
import shutil
import socket
import subprocess

import pytest

from shardkv import StorageError
from shardkv.base.system import birth_of, raise_open_files_limit, wait_ready
from shardkv.servers.startup import exit_code_of
from shardkv.transport.address import check_not_itself, connected_socket, listening_socket
from shardkv.transport.serving import socket_file
from shardkv_node.engine.files.vfs import reported
from tests.worlds.cluster import cluster_world, shardkv
from tests.worlds.waiting import until


def up(world):
    options = ["--nodes", "1", "--port", str(world.port), "--data-dir", str(world.data_dir)]
    return subprocess.run(shardkv("cluster", "up", "--detach", *options), capture_output=True, text=True)


@pytest.fixture
def world(tmp_path):
    directory = tmp_path / ("too-long-for-sockets-" * 4)
    directory.mkdir()
    with cluster_world(directory, "--nodes", "1") as running:
        with running.client(timeout=30) as db:
            db.put("k", "v")
        until(lambda: running.records()["node-1"]["address"])
        yield running


@pytest.mark.long
def test_a_cluster_whose_directory_is_moved_stops_and_keeps_its_data(world):
    pids = [record["pid"] for record in world.records().values()]
    moved = world.data_dir.rename(world.directory / "moved")
    until(lambda: not world.launcher_lives)
    assert "was deleted, moved or replaced" in world.output
    assert not any(map(birth_of, pids)) and not world.data_dir.exists()
    world.data_dir = moved
    world.start()
    assert world.run("get", "k") == "v"


@pytest.mark.long
def test_a_new_cluster_starts_right_after_the_old_one_was_deleted(world):
    shutil.rmtree(world.data_dir)
    done = up(world)
    assert done.returncode == 0, done.stderr
    until(lambda: not world.launcher_lives)
    with world.client(timeout=30) as db:
        assert db.count() == 0


@pytest.mark.long
def test_lost_stores_are_not_replaced_by_empty_ones(world):
    for name in ("meta", "node-1"):
        shutil.rmtree(world.data_dir / name)
    world.kill("meta", "node-1", "router-1")
    until(lambda: "has served before" in world.output)
    world.stop()
    assert "has served before" in up(world).stderr
    shutil.rmtree(world.data_dir / "run")
    assert up(world).returncode == 0


@pytest.mark.long
def test_a_node_restarts_after_the_socket_folder_was_deleted(world):
    shutil.rmtree(json.loads((world.data_dir / "run/cluster.json").read_text())["sockets"])
    world.kill("node-1")
    assert world.run("get", "k", "--timeout", "30") == "v"


async def test_a_deleted_socket_comes_back_but_a_replaced_one_is_left_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(socket_file, "CHECK_INTERVAL_S", 0.001)
    monkeypatch.chdir(tmp_path)
    listener = socket_file.SocketFile("s", asyncio.Protocol, backlog=1)
    await listener.open()
    os.unlink("s")
    await asyncio.to_thread(until, lambda: os.path.exists("s"))
    connected_socket("s").close()
    with listening_socket("s"):
        listener.close()
        assert os.path.exists("s")


def test_a_connection_to_itself_is_refused_and_frees_the_port():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        address = sock.getsockname()
        sock.connect(address)
        with pytest.raises(ConnectionRefusedError):
            check_not_itself(sock)
    socket.create_server(address).close()


def test_a_high_descriptor_can_be_awaited():
    import fcntl

    if raise_open_files_limit() < 2048:
        pytest.skip("needs 2,048 open files")
    with open(os.devnull) as null, open(fcntl.fcntl(null, fcntl.F_DUPFD, 1500)) as high:
        assert wait_ready([high.fileno()], 0)


@pytest.mark.parametrize(("number", "code"), [(errno.EIO, 1), (errno.ENFILE, 1), (errno.ENOMEM, 1), (errno.EACCES, 4)])
def test_an_error_that_may_pass_allows_a_restart(number, code):
    with pytest.raises(StorageError) as raised, reported("sync", "file"):
        raise OSError(number, os.strerror(number))
    assert exit_code_of(raised.value) == code
