"""Raw connections to a `SecureCluster`."""

import base64
import contextlib
import http.client
import json
import os
import socket
import ssl

from shardkv.transport.address import parse_address
from shardkv.wire.frames import Call, Refused, decode_reply, encode, encode_frame, route_of
from shardkv.wire.hello import Identity
from shardkv.wire.messages import Login, Op, raw
from tests.worlds.forked import start_module
from tests.worlds.ports import free_port
from tests.worlds.waiting import until


def call(op, payload=None, *, route=None, ctx=0):
    return Call(0, 0, ctx, 20_000, op, raw(payload), route)


def route_on(world, node, keyspace="default"):
    with world.admin() as admin:
        return next(route_of(shard.id, shard.epoch) for shard in admin.shards(keyspace) if shard.node == node)


class Peer(contextlib.AbstractContextManager):
    """A connection with Python's own TLS socket."""

    def __init__(self, world, process="router-1", *, tls=True):
        self.sock = socket.create_connection(world.proxies[process].target, timeout=30)
        if tls:
            context = ssl.create_default_context(cafile=world.ca_file)
            self.sock = context.wrap_socket(self.sock, server_hostname="shardkv")
        self.file = self.sock.makefile("rb")

    def __exit__(self, *error):
        self.file.close()
        self.sock.close()

    def line(self, data):
        self.sock.sendall(data + b"\r\n")
        return self.file.readline()

    def json(self, command, **fields):
        return json.loads(self.line(json.dumps({"command": command, **fields}).encode()))

    def frame(self, message):
        self.sock.sendall(encode_frame(encode(message)))
        return self.file.read(int.from_bytes(self.file.read(4)))

    def denies(self, request):
        reply = decode_reply(self.frame(request))
        return isinstance(reply, Refused) and reply.code == "auth"

    def greet(self, login=None):
        """Claim to be a node, which must not matter."""
        assert not self.denies(call(Op.HELLO, Identity("node", "node-2").hello()))
        assert login is None or not self.denies(call(Op.AUTH, Login(login["user"], login["password"].encode())))
        return self


@contextlib.contextmanager
def web_of(world):
    """Start `shardkv web`, which is not told that users are required. Yields a function that gets a path."""
    port = free_port()
    arguments = ["web", "--router", world.addresses[0], "--port", str(port), "--secret-file", str(world.pki.secret)]
    environment = {**os.environ, "SHARDKV_CA_FILE": str(world.ca_file)}
    process = start_module("shardkv", arguments, output=world.directory / "web.out", environment=environment)
    try:
        until(lambda: http_get(f"127.0.0.1:{port}", "/ready")[0] == 200)
        yield lambda path, login=None: http_get(f"127.0.0.1:{port}", path, login)
    finally:
        process.kill()
        process.wait(10)


def http_get(address, path, login=None, context=None):
    pair = "{user}:{password}".format(**login).encode() if login else b""
    kind, options = (http.client.HTTPSConnection, {"context": context}) if context else (http.client.HTTPConnection, {})
    with contextlib.closing(kind(*parse_address(address), timeout=30, **options)) as connection:
        try:
            connection.request(
                "GET", path, headers={"Authorization": b"Basic " + base64.b64encode(pair)} if login else {}
            )
        except ConnectionRefusedError:
            return 0, ""
        response = connection.getresponse()
        return response.status, response.read().decode()
