"""`cluster clients` and `cluster disconnect` on a real cluster."""

import asyncio
import json
import os
import re
import resource
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis
from msgspec.msgpack import decode

from shardkv import Admin, AsyncClient, Client, InvalidArgument, LockHeld, OutcomeUnknown, ShardKVError, SnapshotLost
from shardkv.base.this_program import process_name
from shardkv.client.core.connection_settings import to_target
from shardkv.launcher.readiness import ask
from shardkv.wire.clients import ClientPart, OwnClients
from shardkv.wire.frames import Call, encode, encode_frame
from shardkv.wire.hello import WEB_PROCESS, Identity
from shardkv.wire.messages import Op, raw
from tests.shardkv.conftest import run  # noqa: F401
from tests.worlds.cluster import cluster_world, frozen
from tests.worlds.documents import matches, section_of
from tests.worlds.waiting import first_result, until


@pytest.fixture
def admin(shared_cluster):
    with Admin(shared_cluster.address) as admin:
        yield admin


def listed(admin, name):
    """Return the only client with this name, or None."""
    found = [each for each in admin.clients().clients if each.name == name]
    assert len(found) <= 1
    return found[0] if found else None


def greeted(world, **fields):
    """Return a connection that has sent a hello with these fields."""
    sock = socket.create_connection(("127.0.0.1", world.port))
    sock.sendall(encode_frame(encode(Call(0, 0, 0, None, Op.HELLO, raw(Identity("client", "x").hello(**fields))))))
    assert sock.recv(4096)
    return sock


@pytest.mark.parametrize("direct", [True, False])
def test_a_client_is_one_row_with_its_load_and_what_it_holds(shared_cluster, admin, direct):
    keyspace = shared_cluster.new_keyspace(shards=4)
    url = f"shardkv://{shared_cluster.address}/{keyspace}?client_name=idle%20{keyspace}"
    with Client(url, direct=direct, client_name=f"busy {keyspace}") as busy, Client(url) as idle:
        idle.put_many({f"report:{number}": "x" for number in range(100)})
        assert [busy.count(prefix="report:") for _ in range(10)] == [100] * 10
        with idle.snapshot(prefix="report:"), idle.watch(prefix="news:") as watch, ThreadPoolExecutor() as pool:
            polled = pool.submit(watch.poll, 30)
            holder = first_result(lambda: (found := listed(admin, f"idle {keyspace}")).watches and found)
            names = [each.name for each in admin.clients().clients]
            assert holder.id in [each.id for each in admin.clients(limit=1).clients]
            counter = listed(admin, f"busy {keyspace}")
            busy.put("news:1", "x")
            assert polled.result()
    assert names.index(counter.name) < names.index(holder.name)
    assert counter.rows_s > 10 * counter.calls_s > 0 and counter.bytes_s and not counter.snapshots
    assert (holder.process, holder.watches) == (process_name(), 1)
    assert [(each.keyspace, each.start, each.stop) for each in holder.snapshots] == [(keyspace, b"report:", b"report;")]
    until(lambda: not listed(admin, counter.name) and not listed(admin, holder.name))


def test_the_default_name_is_the_program_with_its_host_and_pid(shared_cluster, admin, tmp_path):
    (script := tmp_path / "nightly.py").write_text(
        "import shardkv, sys\nwith shardkv.Client(sys.argv[1]) as db:\n    print(db.ping(), flush=True)\n    input()"
    )
    command = [sys.executable, script, shared_cluster.address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdout.readline()
        assert listed(admin, f"nightly.py on {socket.gethostname()} pid {program.pid}")
        program.communicate(b"\n")


@pytest.mark.parametrize("name", ["", "a\nb", "\x1b[2J", "é" * 33, "\udcff", 7])
def test_a_bad_name_is_refused(name):
    with pytest.raises(InvalidArgument, match="client_name"):
        Client("127.0.0.1:26999", client_name=name)


def test_any_name_of_a_peer_is_shown_as_short_printable_text(shared_cluster, admin, run):  # noqa: F811
    name = "odd\x1b[2J\n\u202e" + "x" * 3000
    with greeted(shared_cluster, client_name=name, process="\r"), greeted(shared_cluster) as unnamed:
        clients = ("--router", shared_cluster.address, "cluster", "clients", "-n", "0")
        text, names = run(*clients).text, [each["name"] for each in json.loads(run(*clients, "--json").text)["clients"]]
        assert "{}:{}".format(*unnamed.getsockname()) in names
    assert r"odd\x1b[2J\n\u202exxx" in text and text.replace("\n", "").isprintable()
    assert max(map(len, names)) == 160


def test_redis_connections_of_one_name_are_one_client_until_they_reset(shared_cluster, admin):
    def connect():
        return redis.Redis(port=shared_cluster.port, client_name="cache", single_connection_client=True)

    with connect() as one, connect() as other:
        assert [one.get("none"), other.get("none")] == [None, None]
        cache = listed(admin, "cache")
        assert (cache.connections, cache.address, cache.calls_s > 0) == (2, "127.0.0.1", True)
        one.execute_command("RESET")
        assert [each.connections for each in admin.disconnect(cache.id).clients] == [1]
        until(lambda: not listed(admin, "cache"))


def test_disconnect_frees_the_snapshots_of_one_client_which_continues(shared_cluster, admin, run):  # noqa: F811
    keyspace, router = shared_cluster.new_keyspace(shards=4), ("--router", shared_cluster.address, "cluster")
    with (
        shared_cluster.client(keyspace=keyspace, client_name=keyspace) as db,
        shared_cluster.client(keyspace=keyspace) as other,
        db.snapshot(prefix="a") as view,
        other.snapshot() as other_view,
    ):
        id = listed(admin, keyspace).id
        assert f"{keyspace}, prefix a\n" in run(*router, "clients").text + "\n"
        until(lambda: (keyspace, id) in [(each.client, each.client_id) for each in admin.status().snapshots])
        assert f"{keyspace} ({id})" in run(*router, "status").text
        assert "and 1 snapshot" in run(*router, "disconnect", id).text
        until(lambda: not listed(admin, keyspace))
        with pytest.raises(InvalidArgument, match="No client"):
            admin.disconnect(id)
        with pytest.raises(SnapshotLost, match="an operator has disconnected"):
            view.get("a")
        assert (other_view.get("a"), db.incr("a"), listed(admin, keyspace).id) == (None, 1, id)


def test_a_snapshot_that_its_client_has_left_behind_is_listed_and_freed(shared_cluster, admin):
    keyspace = shared_cluster.new_keyspace(shards=1)
    if not (pid := os.fork()):
        try:
            view = shared_cluster.client(keyspace=keyspace, client_name=keyspace).snapshot(keep=600)  # noqa: F841
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    left = first_result(lambda: not (found := listed(admin, keyspace)).connections and found)
    assert left.process.endswith(f" pid {pid}") and admin.disconnect(left.id).clients[0].snapshots
    assert not listed(admin, keyspace)


def test_the_command_and_the_program_of_the_manual_run(shared_cluster, monkeypatch, run):  # noqa: F811
    page = section_of("monitoring.md", "Who is doing what")
    monkeypatch.setenv("SHARDKV_ROUTER", shared_cluster.address)
    assert matches(re.search(r"(?s)\$ shardkv cluster clients\n(.*?)```", page)[1], run("cluster", "clients").text)
    exec(re.search(r"(?s)```python\n(.*?)```", page)[1], {})


def test_an_admin_can_disconnect_its_own_program(shared_cluster):
    with Admin(shared_cluster.address, client_name="itself") as admin:
        assert admin.disconnect(listed(admin, "itself").id).clients


@pytest.mark.parametrize("codec", [None, "json", "msgpack"])
def test_lock_held_names_the_holder(shared_cluster, codec):
    options = {"keyspace": shared_cluster.new_keyspace(shards=1), "codec": codec}
    with (
        shared_cluster.client(client_name='the "nightly" run', **options) as holder,
        shared_cluster.client(**options) as db,
        holder.lock("l", ttl=60),
        pytest.raises(LockHeld, match='held by the "nightly" run on ') as held,
    ):
        db.lock("l", ttl=60, wait=0).acquire()
    assert held.value.detail["holder"] == f'the "nightly" run on {process_name()}'


@pytest.mark.long
def test_open_and_slow_calls_name_their_client(tmp_path):
    async def scan_as_status_page():
        async with AsyncClient(to_target(world.address).with_identity(name=WEB_PROCESS), direct=False) as page:
            return len([row async for row in page.scan(prefix="queue:", timeout=60)])

    def open_calls():
        calls = {each.name: each.oldest_call for each in admin.clients().clients if each.oldest_call}
        return len(calls) == 3 and calls

    with (
        cluster_world(tmp_path, "--nodes", "1", "--shards", "1") as world,
        Admin(world.address) as admin,
        world.client(client_name="report", direct=False, timeout=60) as report,
        redis.Redis(port=world.port, client_name="cache", socket_timeout=60) as cache,
        ThreadPoolExecutor(5) as pool,
    ):
        assert [report.count(), cache.get("page:1")] == [0, None]
        with frozen(world, "node-1"):
            calls = [pool.submit(report.count, prefix="report:")]
            calls += [pool.submit(cache.get, "page:1"), pool.submit(asyncio.run, scan_as_status_page())]
            found = first_result(open_calls)
        assert [each.result() for each in calls] == [0, None, 0]
        slow, text = admin.slow_requests().requests, world.run("cluster", "slow")
    assert [(found[name].operation, found[name].start) for name in ("report", "cache")] == [
        ("count", b"report:"),
        ("get", b"page:1"),
    ]
    counts = {(each.client, each.keyspace, each.start) for each in slow if each.operation == "count"}
    assert counts - {("", "default", None)} == {("report", "default", b"report:")}
    assert "default, prefix report:" in text and "scan" not in [each.operation for each in slow]


@pytest.mark.long
def test_a_started_write_of_a_disconnected_client_is_applied_once_and_never_refused(tmp_path):
    def writers():
        """Ask only the router, since the whole list would wait for the node."""
        parts = ask(world.address_of("router-1"), Op.OWN_CLIENTS, OwnClients(), timeout_s=10)
        return [each.status for each in decode(parts, type=list[ClientPart]) if each.status.oldest_call]

    with (
        cluster_world(tmp_path, "--nodes", "1", "--routers", "1", "--shards", "1") as world,
        Admin(world.address) as admin,
        world.client(client_name="retries", direct=False, timeout=60) as retries,
        world.client(client_name="once", direct=False, timeout=60, retry_writes=False) as once,
        ThreadPoolExecutor(2) as pool,
    ):
        assert [retries.incr("n"), once.incr("m")] == [1, 1]
        with frozen(world, "node-1"):
            unknown, retried = pool.submit(once.incr, "m"), pool.submit(retries.incr, "n")
            until(lambda: len(writers()) == 2)
            for writer in sorted(writers(), key=lambda each: each.name):
                assert [*admin.disconnect(writer.id).silent] == ["node-1"]
        assert (retried.result(), retries.get("n")) == (2, b"2")
        assert isinstance(unknown.exception(), OutcomeUnknown) and retries.get("m") in (b"1", b"2")


@pytest.mark.long
def test_a_client_that_has_taken_all_connections_is_listed_and_disconnected(tmp_path):
    with (
        cluster_world(tmp_path, "--nodes", "1", "--routers", "1", config="[limits]\nconnections_max = 20\n") as world,
        ExitStack() as peers,
    ):
        for _ in range(20):
            peers.enter_context(greeted(world, client_name="leak"))
        with pytest.raises(ShardKVError, match="already has 20 connections"), world.client(timeout=0.2) as db:
            db.ping()
        found = json.loads(world.run("cluster", "clients", "--json", "--timeout", "5"))["clients"]
        [id] = [each["id"] for each in found if each["name"] == "leak"]
        assert "20 connections" in world.run("cluster", "disconnect", id)
        with world.client() as db:
            db.ping()


@pytest.mark.long
def test_the_list_has_ten_thousand_clients_and_forgets_them(tmp_path):
    count, (soft, hard) = 10_000, resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2 * count:
        pytest.skip("It needs more open files.")
    config = "[limits]\nconnections_max = 11000\n"
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        world = stack.enter_context(cluster_world(tmp_path, "--nodes", "1", "--routers", "2", config=config))
        admin = stack.enter_context(Admin(world.address))
        with ExitStack() as peers:
            for number in range(count):
                peers.enter_context(greeted(world, client_name=f"worker {number}"))
            found = admin.clients()
            assert (len(found.clients), found.silent) == (count + 1, {})
            assert "Listed 50 of 10,002 clients" in world.run("cluster", "clients")
        until(lambda: admin.clients(limit=1).total == 1)
