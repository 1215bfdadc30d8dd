"""Clients of the text protocols on plain sockets, which show replies exactly as they were sent."""

import json
import shutil
from typing import NamedTuple

import pytest

from shardkv.transport.address import parse_address
from tests.worlds.ports import connect


def needs(program):
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")


def pack(command):
    """Encode a command: a sequence of words, or a string to split."""
    words = command.split() if isinstance(command, str) else command
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


class Nil(NamedTuple):
    line: bytes


NIL, NIL_ARRAY = Nil(b"$-1"), Nil(b"*-1")


class Peer:
    def __init__(self, address):
        self.socket = connect(parse_address(address), 60)
        self.stream = self.socket.makefile("rb")
        self.send = self.socket.sendall

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stream.close()
        self.socket.close()


class JsonPeer(Peer):
    def __call__(self, command, **fields):
        self.send(json.dumps({"command": command, **fields}).encode() + b"\n")
        return self.read()

    def read(self):
        return json.loads(self.stream.readline().decode("ascii"))


class RedisPeer(Peer):
    """Simple strings and errors are returned as `str`, with their + or -, and pushes as tuples."""

    def __call__(self, *words):
        return self.pipeline(words[0] if len(words) == 1 else words)[0]

    def pipeline(self, *commands):
        self.send(b"".join(map(pack, commands)))
        return [self.read() for _ in commands]

    def read(self):
        line = self.stream.readline()
        assert line.endswith(b"\r\n"), line
        kind, text = line[:1], line[1:-2]
        if kind in b"+-,#(":
            return line[:-2].decode(errors="replace")
        if kind == b":":
            return int(text)
        if kind == b"_" or text == b"-1":
            return Nil(line[:-2])
        if kind in b"$=":
            return self.stream.read(int(text) + 2)[:-2]
        if kind == b"%":
            return {self.read(): self.read() for _ in range(int(text))}
        if kind == b"~":
            return {self.read() for _ in range(int(text))}
        if kind == b">":
            return tuple(self.read() for _ in range(int(text)))
        assert kind == b"*", line
        return [self.read() for _ in range(int(text))]
