"""A client of the wire protocol on a plain socket. It needs the package msgpack."""

import itertools
import socket

import msgpack

READ, WRITE, CALL, REFUSED = 10, 11, 12, 23
HELLO, PUT = 0, 1


class RawClient:
    def __init__(self, host, port):
        self.stream = socket.create_connection((host, port)).makefile("rwb")
        self.ids = itertools.count()
        self.request(CALL, HELLO, ["shardkv", 2, "client", "raw", None, 0])

    def request(self, kind, *fields):
        body = msgpack.packb([kind, next(self.ids), 0, 0, 5000, *fields])
        self.stream.write(len(body).to_bytes(4, "big") + body)
        self.stream.flush()
        length = int.from_bytes(self.stream.read(4), "big")
        kind, _id, _clock, *answer = msgpack.unpackb(self.stream.read(length))
        if kind == REFUSED:
            raise RuntimeError(answer)
        return answer

    def put(self, key, value):
        answer = self.request(WRITE, None, 0, PUT, [key], [value])
        problems = answer[4] if len(answer) > 4 else []  # after versions, existed, sums and places
        if problems:
            raise RuntimeError(problems)

    def get_many(self, keys):
        return self.request(READ, keys)[0]

    def get(self, key):
        return self.get_many([key])[0]


db = RawClient("127.0.0.1", 7400)
db.put(b"user:1000", b"John")
print(db.get(b"user:1000"), db.get_many([b"user:1000", b"user:1001"]))
