"""A client of the first version of the wire protocol."""

import msgpack

from shardkv.wire.frames import encode_frame
from tests.router.protocols.peers import Peer


def frame(*requests):
    """Encode requests, each given as (id, op, payload)."""
    return encode_frame(
        msgpack.packb([1, [[id_, op, 0, None, None, 30_000, payload] for id_, op, payload in requests]])
    )


HELLO = frame((0, 0, ["shardkv", 1, "client", "example", None, 0, None, True]))


class OldPeer(Peer):
    def __call__(self, op, payload):
        self.send(frame((1, op, payload)))
        return self.read()[2]

    def read(self):
        _, (reply,) = msgpack.unpackb(self.stream.read(int.from_bytes(self.stream.read(4))), strict_map_key=False)
        return reply
