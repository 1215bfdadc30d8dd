"""One port for all protocols, and none for web pages."""

import re
import subprocess
import time
from pathlib import Path

import pytest

from shardkv_router.protocols.recognizer import recognize
from tests.router.protocols.conftest import FAST
from tests.router.protocols.peers import JsonPeer, Peer, RedisPeer, needs, pack
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until


@pytest.mark.parametrize(
    ("start", "kind"),
    [
        (b"\0\0\0\x29\x98", "wire"),
        (pack("PING"), "redis"),
        (b"\r\nget a\n", "redis"),
        (b"\xef\xbb\xbf {", "json_lines"),
        (b"GET / HTTP/1.1\r\n", "http"),
        (b"\x16\3\1", "tls"),
    ],
)
def test_it_does_not_matter_how_the_first_bytes_arrive(start, kind):
    assert {recognize(start[:length]) for length in range(1, len(start) + 1)} - {None} == {kind}


@pytest.mark.parametrize("method", [b"GET", b"POST", b"PUT", b"OPTIONS", b"SET", b"*3"])
@pytest.mark.parametrize("path_bytes", [1, 100_000])
def test_a_web_page_cannot_write(world, method, path_bytes):
    body = b"SET evil 1\r\n" + pack("SET evil 1") + b'{"command": "put", "key": "evil", "value": 1}\n'
    with Peer(world.address) as peer, world.client() as db:
        peer.send(b"%b %b HTTP/1.1\r\nHost: localhost\r\n\r\n%b" % (method, b"/" * path_bytes, body))
        assert re.fullmatch(rb"HTTP/1.1 400 .*http://127.0.0.1:7480/.\n", peer.stream.read(), re.S)
        assert db.get("evil") is db.get("/") is None


def test_tls_is_closed_with_a_line_in_the_log(world):
    def is_logged():  # only one refusal of a kind is logged in a second
        with Peer(world.address) as peer:
            peer.send(b"\x16\3\1\0\5hello")
            peer.stream.read()
        return "does not use TLS" in world.logs()

    until(is_logged)


@pytest.mark.parametrize(
    ("program", "guide"),
    [
        pytest.param("nc", "docs/json-lines.md", marks=needs("nc")),
        pytest.param("redis-cli", "docs/redis.md", marks=needs("redis-cli")),
        pytest.param("redis-cli", "README.md", marks=needs("redis-cli")),
    ],
)
def test_the_manual_prints_what_it_shows(world, program, guide):
    page = (Path(__file__).parents[3] / guide).read_text()
    without_scripts = re.sub(r"(?ms)^## Scripts\n.*?(?=^## )", "", page)  # this cluster has no Lua
    shown = re.findall(rf"^\$ (.*\b{program} .*)\n(.*\n)", without_scripts, re.M)
    assert len(shown) == 2
    for command, output in shown:
        on_terminal = command.replace("7400", str(world.port)).replace("redis-cli", "redis-cli --no-raw")
        assert subprocess.check_output(["sh", "-c", on_terminal], text=True, timeout=30) == output


@pytest.mark.long
def test_a_user_may_take_longer_than_a_hello_to_type(world):
    with JsonPeer(world.address) as peer:
        time.sleep(6.5)
        assert peer("ping")["status"] == "ok"


@pytest.mark.long
@pytest.mark.parametrize("off", ["redis", "json_lines"])
def test_each_protocol_can_be_turned_off(tmp_path, off):
    with cluster_world(tmp_path, "--nodes", "1", config=f"{FAST}[router]\n{off} = false\n") as world:
        for name, start in {"redis": pack("PING"), "json_lines": b'{"command": "ping"}\n'}.items():
            with RedisPeer(world.address) as peer:
                peer.send(start)
                reply = peer.stream.read1()
            assert reply
            assert (f"{name} = false".encode() in reply) == (name == off)
