"""JSON lines, and the classes and shell commands of the single-node store."""

import json
import socket
import subprocess

import pytest

from shardkv.compat import KVClient
from shardkv.errors import InvalidArgument
from shardkv.limits import MIB
from shardkv_node.compat import StorageEngine
from tests.router.protocols.peers import JsonPeer
from tests.worlds.cluster import shardkv
from tests.worlds.ports import free_port

DEEPEST = json.loads("[" * 100 + "]" * 100)
VALUES = [7, "7", 7.0, True, False, 0, "", "é€𝄞", [], {"a": [None, "é"]}, 10**30, "[" * 200, DEEPEST]


@pytest.fixture
def peer(world):
    with JsonPeer(world.address) as connected:
        yield connected


def test_the_replies(peer):
    assert peer("ping") == {"status": "ok", "message": "pong"}
    assert peer("put", key="j1", value="a") == {"status": "ok", "message": "Key-value pair stored"}
    stored = peer("batch_put", keys=["j3", "j2"], values=["c", 2])
    assert stored == {"status": "ok", "message": "2 key-value pairs stored"}
    assert peer("get", key="j1") == {"status": "ok", "value": "a"}
    assert peer("get_range", start_key="j1", end_key="j2") == {"status": "ok", "data": [["j1", "a"], ["j2", 2]]}
    assert peer("get_range", start_key="j2", end_key="j1") == {"status": "ok", "data": []}
    assert peer("delete", key="j1") == peer("delete", key="j1") == {"status": "ok", "message": "Key deleted"}
    assert peer("get", key="j1") == {"status": "not_found", "message": "Key not found"}


def test_all_clients_share_values(world, peer):
    keys = [f"v{number}" for number in range(len(VALUES))]
    peer("batch_put", keys=keys, values=VALUES)
    assert repr([peer("get", key=key)["value"] for key in keys]) == repr(VALUES)
    with KVClient(port=world.port) as client, world.client() as db:
        assert repr(list(map(client.get, keys))) == repr(VALUES)
        assert list(map(db.get, ["v0", "v1", "v7"])) == [b"\xffjson:7", b"7", "é€𝄞".encode()]
        db.put("v0", b"\xff7")
    assert "binary" in peer("get", key="v0")["message"]
    assert "binary" in peer("get_range", start_key="v", end_key="w")["message"]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"not json", "Invalid JSON"),
        (b"[1]", "object"),
        (b'{"command": "\xff"}', "Invalid JSON"),
        (b'{"command": []}', "Unknown command"),
        (b'{"command": "get"}', '"key" is missing'),
        (b'{"command": "get", "key": 1}', "must be a string"),
        (b'{"command": "put", "key": "bad", "value": null}', "null"),
        (b'{"command": "put", "key": "bad", "value": 1e999}', "finite"),
        (b'{"command": "put", "key": "bad", "value": NaN}', "finite"),
        (b'{"command": "put", "key": "bad", "value": "\\ud800"}', "surrogate"),
        (b'{"command": "put", "key": "bad", "value": %a}' % [DEEPEST], "100 levels"),
        (b'{"command": "put", "key": "bad", "value": [' + b"0," * 500_000 + b"0]}", "500000 elements"),
        (b'{"command": "batch_put", "keys": ["bad"], "values": []}', "same length"),
        (b'{"command": "batch_put", "keys": ["bad", ""], "values": [1, 2]}', "empty"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_wrong_line_gets_an_error_and_the_connection_stays_open(peer, line, reason):
    peer.send(line + b"\n")
    reply = peer.read()
    assert reply["status"] == "error"
    assert reason in reply["message"]
    assert peer("get", key="bad")["status"] == "not_found"


@pytest.mark.parametrize("padding", [b"", b" " * 70_000], ids=["short", "long"])
def test_a_field_that_a_command_does_not_take_is_refused(peer, padding):
    def send(**fields):
        peer.send(json.dumps(fields).encode() + padding + b"\n")
        return peer.read()

    assert send(command="put", key="kept", value="old", ttl=None, keys=None)["status"] == "ok"
    for fields in [
        {"command": "delete", "key": "kept", "keyspace": "scratch"},
        {"command": "delete", "key": "kept", "value": "other"},
        {"command": "put", "key": "kept", "value": "new", "if_absent": True},
        {"command": "put", "key": "kept", "value": "new", "ttl": 0},
        {"command": "batch_put", "keys": ["kept"], "values": ["new"], "atomic": True},
        {"command": "get", "key": "kept", "keyspace": "scratch"},
        {"command": "get_range", "start_key": "a", "end_key": "z", "limit": 1},
        {"command": "ping", "key": "kept"},
        {"command": "auth", "user": "ann", "password": "x", "keyspace": "scratch"},
    ]:
        reply = send(**fields)
        assert reply["status"] == "error" and f'no field "{[*fields][-1]}"' in reply["message"], reply
    assert peer("get", key="kept")["value"] == "old"


def test_lines_are_answered_in_order_after_the_input_has_ended(peer):
    lines = b'{"command": "put", "key": "o", "value": %d}\r\n\n{"command": "get", "key": "o"}'
    peer.send(b"\xef\xbb\xbf " + b"\n".join(lines % number for number in range(20)))
    peer.socket.shutdown(socket.SHUT_WR)
    assert [json.loads(line)["value"] for line in peer.stream.readlines()[1::2]] == list(range(20))


@pytest.mark.long
def test_long_lines_batches_and_ranges(peer):
    assert "line is longer" in peer("put", key="long", value="x" * 40 * MIB)["message"]
    keys = [f"many{number:05}" for number in range(25_000)]
    peer("batch_put", keys=keys, values=keys)
    assert peer("get_range", start_key="many", end_key="manz")["data"] == [[key, key] for key in keys]
    for key in keys[:3]:
        peer("put", key=key, value="x" * 12 * MIB)
    assert "smaller range" in peer("get_range", start_key="many", end_key="manz")["message"]


@pytest.mark.long
def test_long_values_in_every_command(peer):
    values = [[1.5] * 30_000, "é" * 70_000, {"a": {"b": ["x"] * 30_000}}, 7]
    keys = [f"sliced{number}" for number in range(4)]
    assert peer("batch_put", keys=keys, values=values)["status"] == "ok"
    assert [peer("get", key=key)["value"] for key in keys] == values
    assert peer("get_range", start_key="sliced", end_key="slicee")["data"] == [
        *map(list, zip(keys, values, strict=True))
    ]
    assert "must be a string" in peer("get", key=values[0])["message"]
    assert "arrays" in peer("batch_put", keys=values[2], values=[1])["message"]
    peer("put", key=keys[0], value="x")
    with KVClient(port=peer.socket.getpeername()[1]) as client:
        client.put(keys[0], "\1" * 12 * MIB)
    assert peer("get", key=keys[0]).get("value", "").count("\1") == 12 * MIB  # longer than `output_bytes_max`
    peer("delete", key=keys[0])


def use(store, written):
    assert store.put("c1", {"a": 1}) is store.batch_put(["c3", "c2", "c4"], [7, "7", 0]) is written
    assert store.delete("c4") is store.delete("c4") is store.batch_put([], []) is written
    assert store.get("c4") is None
    assert store.get_range("c1", "c3") == [("c1", {"a": 1}), ("c2", "7"), ("c3", 7)]
    assert store.get_range("c3", "c1") == store.get_range("", "") == []
    with pytest.raises(ValueError, match="same length"):
        store.batch_put(["c1"], [])
    with pytest.raises(InvalidArgument, match="JSON"):
        store.put("c1", b"bytes")


def test_the_client_class(world):
    with KVClient("localhost", world.port) as client:
        use(client, True)
    assert client.ping() is True
    client.disconnect()
    lost = KVClient(port=free_port(), timeout=0.05)
    assert lost.ping() is False
    with pytest.raises(ConnectionError):
        lost.connect()


def test_the_engine_class(tmp_path):
    engine = StorageEngine(str(tmp_path / "new/data"), memtable_size=2)
    use(engine, None)
    engine.close()
    with StorageEngine(data_dir=str(tmp_path / "new/data")) as engine:
        assert engine.get("c3") == 7


@pytest.mark.parametrize("end", ["quit", pytest.param("exit", marks=pytest.mark.long)])
def test_the_interactive_commands_work_in_the_shell(world, end):
    lines = f"put s1 two words\nget s1\nbatch s2 b s3 c\ndelete s2\nrange s2 s3\nping\n{end}\nget missing\n"
    command = shardkv("--router", world.address, "shell")
    printed = subprocess.run(command, input=lines, capture_output=True, text=True, check=True).stdout
    assert "two words\n" in printed
    assert "s3\tc\n" in printed
    assert "s2" not in printed
    assert "answered in" in printed
