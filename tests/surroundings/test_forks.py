"""Clients, locks and engines that were in use before a fork, with and without Python's fork hooks."""

import http.client
import importlib.util
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tests.surroundings.programs import run_python

FORKING = """
import asyncio, ctypes, os, sys, traceback
import shardkv.base.system
address, keyspace, directory, how = sys.argv[1:]
if how == "in C, noticed by pid":
    shardkv.base.system.memory_wiped_on_fork = lambda: None
from shardkv import Admin, AsyncClient, Client, LockHeld, LockLost, StoreClosed
from shardkv_node.engine import Engine
fork = os.fork if how == "in Python" else ctypes.PyDLL(None).fork

def in_child(work, error=()):
    if not (pid := fork()):
        try:
            work()
            os._exit(bool(error))
        except error:
            os._exit(0)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0

db = Client(address, keyspace=keyspace, direct=False, timeout=30)
db.incr("hits")
for _ in range(2):
    in_child(lambda: db.incr("hits"))
assert db.incr("hits") == 4

admin = Admin(address)
admin.nodes()
inherited = admin._connection._connection
def use_admin():
    assert admin.nodes() and inherited.closed
in_child(use_admin)
assert admin.nodes()

with db.lock("parent's", ttl=60, wait=0) as lock:
    in_child(lambda: lock.__exit__(None, None, None))
    in_child(lock.release, LockLost)
    in_child(lock.extend, LockLost)
    in_child(lock.acquire, LockHeld)

aio, loop = AsyncClient(address, keyspace=keyspace, direct=False, timeout=30), asyncio.new_event_loop()
loop.run_until_complete(aio.incr("hits"))
in_child(lambda: asyncio.run(aio.incr("hits")))
assert loop.run_until_complete(aio.incr("hits")) == 7
loop.run_until_complete(aio.close())

with Engine.open(directory, workers=0, durability="os") as engine:
    for call in (lambda: engine.put(b"k", b"child"), lambda: engine.get(b"k"), engine.flush):
        engine.put(b"k", b"parent")
        in_child(call, StoreClosed)
    in_child(engine.close)
    in_child(lambda: Engine.open(directory + "-own", workers=0, durability="os").put("k", "v"))
    engine.put(b"later", b"parent")
with Engine.open(directory) as engine:
    print(dict(engine.scan()))
"""


@pytest.mark.parametrize(
    "how", ["in C", *(pytest.param(how, marks=pytest.mark.long) for how in ("in Python", "in C, noticed by pid"))]
)
def test_a_child_uses_nothing_of_its_parent(shared_cluster, tmp_path, how):
    rows = run_python(FORKING, shared_cluster.address, shared_cluster.new_keyspace(shards=1), tmp_path / "store", how)
    assert rows == "{b'k': b'parent', b'later': b'parent'}"


APPLICATION = """
import os
from shardkv import Client
from shardkv_node.engine import Engine

db = Client(os.environ["SHARDKV_ROUTER"], keyspace=os.environ["KEYSPACE"], timeout=30)
db.put("hits", "0")

def application(environ, start_response):
    path = environ["PATH_INFO"]
    if path == "/engine":
        with Engine.open("store") as engine:
            engine.put("k", "flushed")
            engine.flush()
            body = engine.get("k")
    else:
        body = b"%d %d %s" % (os.getpid(), db.incr("hits"), db.get(path))
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""
SERVERS = {
    "pyuwsgi": "--http-socket fd://{fd} --module app --master --processes 3 --threads {threads} --die-on-term",
    "gunicorn": "--bind fd://{fd} --preload --workers 3 --threads {threads} app",
}


def get(port, path):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read().decode()


@pytest.mark.long
@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("server", SERVERS)
def test_workers_of_a_web_server_lose_no_write(shared_cluster, tmp_path, server, threads):
    if importlib.util.find_spec(server) is None:
        pytest.skip(f"{server} is not installed")
    keyspace, paths = shared_cluster.new_keyspace(), [f"/{number}" for number in range(600)]
    with shared_cluster.client(keyspace=keyspace) as db:
        db.put_many({path: path for path in paths})
    (tmp_path / "app.py").write_text(APPLICATION)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, fd = listener.getsockname()[1], listener.fileno()
        process = subprocess.Popen(
            [Path(sys.executable).with_name(server), *SERVERS[server].format(fd=fd, threads=threads).split()],
            cwd=tmp_path,
            env={**os.environ, "SHARDKV_ROUTER": shared_cluster.address, "KEYSPACE": keyspace, "HOME": str(tmp_path)},
            stdin=subprocess.DEVNULL,
            pass_fds=[fd],
        )
    try:
        with ThreadPoolExecutor(12) as pool:
            pids, counts, values = zip(*pool.map(lambda path: get(port, path).split(), paths), strict=True)
        assert get(port, "/engine") == "flushed"
    finally:
        process.terminate()
        process.wait()
    assert len(set(pids)) > 1
    assert sorted(map(int, counts)) == list(range(1, len(paths) + 1))
    assert list(values) == paths
