"""Without required logins, a loopback port serves only the cluster's own account and root."""

import base64
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import psutil
import pytest

from shardkv import Admin, Client
from shardkv.errors import InvalidArgument
from shardkv.wire.frames import HEADER_BYTES, Call, encode
from shardkv.wire.hello import Identity
from shardkv.wire.messages import NOTHING, Op
from tests.worlds.accounts import (
    OTHER,
    connect_as_other,
    exchange,
    http_get_as_other,
    python_as_other,
    shardkv_as_other,
)
from tests.worlds.forked import start_module
from tests.worlds.ports import free_port
from tests.worlds.releases import ROOT
from tests.worlds.waiting import first_result, until
from tests.worlds.web import Web, web_world


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    """Not `shared_cluster`: once another account has connected, a router checks all requests."""
    with web_world(tmp_path_factory.mktemp("plain"), "--nodes", "1", "--shards", "2") as world:
        with world.client() as db:
            db.put("key", "private")
        yield world


@contextmanager
def user_with(address, right, name="app", **where):
    with Admin(address) as admin:
        token = admin.add_user(name)
        try:
            admin.grant(name, right, **where)
            yield token
        finally:
            admin.remove_user(name)


def framed(*bodies):
    return b"".join(len(body).to_bytes(HEADER_BYTES) + body for body in bodies)


def calls(*more):
    """A hello, and calls from a client that ignores its answer, as those of 0.10.0 do."""
    all_calls = [(Op.HELLO, Identity("client", "test").hello()), *more]
    return framed(
        *(
            encode(Call(id=number, clock=0, deadline_ms=None, ctx=0, op=op, payload=msgspec.Raw(encode(payload))))
            for number, (op, payload) in enumerate(all_calls, 1)
        )
    )


def received_until(connection, request, text):
    received = b""
    with connection:
        connection.sendall(request)
        while text not in received and (more := connection.recv(65536)):
            received += more
    return received


def names_both_remedies(text):
    return "Log in as a user" in text and "--insecure" in text


TEXT_REQUESTS = [
    b"GET key\r\n",
    b"DEL key\r\n",
    b"HELLO 3\r\n",
    b"SUBSCRIBE news\r\n",
    b'{"command": "get", "key": "key"}\n',
    b'{"command": "delete", "key": "key"}\n',
]


@pytest.mark.parametrize("request_", TEXT_REQUESTS)
def test_the_text_protocols_refuse_another_account(plain, request_):
    assert names_both_remedies(exchange(connect_as_other(plain.port), request_).decode())
    with plain.client() as db:
        assert db.get("key") == b"private"


def test_the_wire_protocol_refuses_another_account(plain):
    request = calls((Op.STATUS, NOTHING))
    assert b"--insecure" in received_until(connect_as_other(plain.port), request, b"--insecure")


def test_the_owner_may_end_its_stream_before_the_router_accepts(plain):
    with socket.socket() as connection:
        with frozen(plain.pid("router-1")):
            connection.connect(("127.0.0.1", plain.port))
            connection.sendall(b"GET key\r\n")
            connection.shutdown(socket.SHUT_WR)
        assert b"private" in connection.recv(100)


@contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)  # the signal takes effect later
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_a_peer_that_sends_and_closes_changes_nothing_and_is_logged(tmp_path):
    def linux_reports_root():
        with open("/proc/net/tcp") as table:
            ends = f"{port:04X}", f"{ports['router']:04X}"  # an earlier connection may have used the same port
            return any((row[1][-4:], row[2][-4:]) == ends and row[7] == "0" for row in map(str.split, table))

    with by_hand(tmp_path) as ports, Client(f"127.0.0.1:{ports['router']}", timeout=60) as db:
        db.put("key", "private")
        with frozen(ports["router_pid"]):
            with connect_as_other(ports["router"]) as connection:
                port = connection.getsockname()[1]
                connection.sendall(b"DEL key\r\n")
            until(linux_reports_root)
        until(lambda: "account_refused account='unknown'" in (tmp_path / "router.log").read_text())
        assert db.get("key") == b"private"


def test_ready_stays_open(plain):
    assert http_get_as_other(plain.port, "/ready")[0] == http_get_as_other(plain.web.port, "/ready")[0] == 200


def test_the_status_page_needs_a_user_for_another_account(plain):
    for path in ("/", "/metrics", "/overview.json"):
        status, text = http_get_as_other(plain.web.port, path)
        assert status == 401 and names_both_remedies(text)
        assert plain.web.request(path)[0] == 200
    with user_with(plain.address, "monitor") as token:
        for password, expected in ((token, 200), ("wrong", 401)):
            login = f"Authorization: Basic {base64.b64encode(f'app:{password}'.encode()).decode()}"
            assert http_get_as_other(plain.web.port, "/metrics", login)[0] == expected


def test_another_account_has_the_rights_of_its_user(plain):
    with user_with(plain.address, "write", prefix="app:") as token:
        replies = exchange(connect_as_other(plain.port), f"AUTH app {token}\r\nSET app:1 x\r\nGET key\r\n".encode())
        assert replies.startswith(b"+OK\r\n+OK\r\n-NOPERM")
        lines = [{"command": "auth", "user": "app", "password": token}, {"command": "get", "key": "app:1"}]
        request = "".join(f"{json.dumps(line)}\n" for line in lines).encode()
        assert json.loads(exchange(connect_as_other(plain.port), request).splitlines()[1])["value"] == "x"


def test_another_account_has_the_rights_of_anonymous(plain):
    with Admin(plain.address) as admin:
        admin.grant("anonymous", "read")
        try:
            replies = exchange(connect_as_other(plain.port), b"GET key\r\nDEL key\r\n")
        finally:
            admin.revoke("anonymous", "read")
    assert replies.startswith(b"$7\r\nprivate\r\n-NOPERM")


PROGRAM = """
import asyncio, shardkv

with shardkv.Client() as db:
    for _ in range(20):  # enough to try the nodes directly
        db.put_many({f"app:{number}": "x" for number in range(50)})
    with db.batch() as batch:
        batch.put("app:1", "y")
        batch.delete("app:2")
    with db.lock("app:lock", ttl=30):
        assert len([*db.scan(prefix="app:1")]) == 11

async def main():
    async with shardkv.AsyncClient() as db:
        print((await db.get("app:1")).decode())

asyncio.run(main())
"""


def check_python_clients(address):
    for command in (["-m", "shardkv", "get", "app:1"], ["-c", PROGRAM]):
        refused = python_as_other(*command, SHARDKV_ROUTER=address)
        assert refused.returncode and names_both_remedies(refused.stderr)
    with user_with(address, "write", prefix="app:") as token:
        done = python_as_other("-c", PROGRAM, SHARDKV_ROUTER=f"shardkv://app:{token}@{address}")
        assert (done.stdout, done.stderr) == ("y\n", "")


@pytest.mark.long
def test_the_python_clients_of_another_account_need_a_user(plain):
    check_python_clients(plain.address)


@contextmanager
def by_hand(directory, host="127.0.0.1"):
    """Processes on TCP without a secret, as in the separate units. Yields their ports."""
    ports = {name: free_port() for name in ("meta", "node", "router")}
    meta = f"[{host}]:{ports['meta']}"
    commands = {
        "meta": ["shardkv", "meta", "run", "--nodes=1", "--shards=2", f"--data-dir={directory}/meta"],
        "node": ["shardkv_node", "run", "--name=node-1", f"--meta={meta}", f"--data-dir={directory}/node"],
        "router": ["shardkv_router", "run", "--name=router-1", f"--meta={meta}"],
    }
    processes = []
    try:
        for name, (module, *words) in commands.items():
            common = [f"--bind={host}", f"--port={ports[name]}"]
            output = directory / f"{name}.log"
            processes.append(start_module(module, [*words, *common], output=output, environment=os.environ))
        with Admin(f"[{host}]:{ports['router']}", timeout=60) as admin:
            admin.wait_ready(timeout=60)
        yield ports | {"router_pid": processes[-1].pid}
    finally:
        for process in processes:
            process.kill()
            process.wait()


@pytest.mark.long
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_processes_that_were_started_by_hand_refuse_another_account(tmp_path, host):
    with by_hand(tmp_path, host=host) as ports:
        add = (Op.META_ADMIN, {"verb": "grant", "name": "anonymous", "right": "admin", "keyspace": None, "prefix": b""})
        for name in ("meta", "node", "router"):
            for call in (add, (Op.STATUS, NOTHING)):
                assert b"--insecure" in received_until(connect_as_other(ports[name], host), calls(call), b"--insecure")
        check_python_clients(f"[{host}]:{ports['router']}")


@pytest.mark.long
def test_insecure_serves_all_accounts_until_a_start_without_it(tmp_path):
    with web_world(tmp_path, "--nodes", "1", "--shards", "2", "--insecure") as world:
        assert exchange(connect_as_other(world.port), b"SET key value\r\n") == b"+OK\r\n"
        assert http_get_as_other(world.web.port, "/metrics")[0] == 200
        assert "Only the owner" in shardkv_as_other("user", "add", "x", SHARDKV_ROUTER=world.address).stderr
        world.stop()
        world._options.remove("--insecure")
        world.start()
        assert exchange(connect_as_other(world.port), b"GET key\r\n").startswith(b"-NOAUTH")
        assert http_get_as_other(world.web.port, "/metrics")[0] == 401


@pytest.mark.long
def test_a_cluster_of_an_ordinary_account_serves_it_and_root():
    with tempfile.TemporaryDirectory() as directory:
        port, data = free_port(), f"--data-dir={directory}/data"
        python_as_other("-V")  # skips before `chown` would fail
        os.chown(directory, OTHER, OTHER)
        try:
            started = shardkv_as_other("cluster", "up", "--detach", "--nodes=1", f"--port={port}", data)
            assert started.returncode == 0, started.stderr
            assert exchange(connect_as_other(port), b"SET key value\r\n") == b"+OK\r\n"
            assert b"value" in exchange(socket.create_connection(("127.0.0.1", port)), b"GET key\r\n")
        finally:
            shardkv_as_other("cluster", "down", data)


@pytest.mark.parametrize("verb", ["grant", "revoke"])
def test_an_empty_prefix_never_means_all_keys(plain, run, verb):
    with user_with(plain.address, "read"), Admin(plain.address) as admin:
        right, before = "write" if verb == "grant" else "read", admin.users()
        for prefix in ("", b""):
            with pytest.raises(InvalidArgument, match="prefix is empty"):
                getattr(admin, verb)("app", right, prefix=prefix)
        refused = run("--router", plain.address, "user", verb, "app", right, "--prefix", "")
        assert refused.code == 2 and "prefix is empty" in refused.err
        assert admin.users() == before


@pytest.mark.long
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs Prometheus")
def test_prometheus_scrapes_under_its_own_account_with_the_shipped_configuration(plain):
    def health():
        with suppress(OSError, ValueError):
            targets = json.loads(server.request("/api/v1/targets")[1])["data"]["activeTargets"]
            return next((each["health"] for each in targets if each["health"] != "unknown"), None)

    python_as_other("-V")  # skips before `chown` would fail
    server, shipped = Web(free_port()), ROOT / "configs/monitoring"
    with tempfile.TemporaryDirectory() as directory, user_with(plain.address, "monitor", name="prometheus") as token:
        os.chown(directory, OTHER, OTHER)
        config = (shipped / "prometheus.yml").read_text().replace("7480", str(plain.web.port)).replace("15s", "1s")
        files = {"prometheus.yml": config, "alerts.yml": "groups: []", "shardkv-token": f"{token}\n"}
        for name, text in files.items():
            Path(directory, name).write_text(text)
            os.chown(Path(directory, name), OTHER, OTHER)
        command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=error"]
        with subprocess.Popen(
            [*command, f"--web.listen-address=127.0.0.1:{server.port}"], cwd=directory, user=OTHER
        ) as process:
            try:
                assert first_result(health) == "up"
            finally:
                process.kill()
