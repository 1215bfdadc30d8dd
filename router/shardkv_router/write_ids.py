"""`WriteIds`: the ids of the writes that a router sends in its own name."""

import itertools
import os

from shardkv.wire.frames import SESSION_ID_BYTES, Write


class WriteIds:
    """Write ids for clients that send none, so that the router can retry their writes.

    Sessions are shared by all connections, because each one leaves a record in every shard that it writes to.
    """

    def __init__(self) -> None:
        self._free: list[bytes] = []
        self._numbers = itertools.count(1)

    def lend(self, write: Write) -> bytes:
        """Give a write its id, and return the session, for `take_back`."""
        write.sessions = session = self._free.pop() if self._free else os.urandom(SESSION_ID_BYTES)
        write.numbers = next(self._numbers)
        return session

    def lend_to_rows(self, write: Write) -> list[bytes]:
        """Give each row of a write `apart` an id, and return the sessions."""
        count, free = len(write.keys), self._free
        free += [os.urandom(SESSION_ID_BYTES) for _ in range(count - len(free))]
        write.sessions = sessions = free[-count:]
        del free[-count:]
        write.numbers = [next(self._numbers)] * count
        return sessions

    def take_back_all(self, sessions: list[bytes]) -> None:
        self._free += sessions

    def take_back(self, session: bytes) -> None:
        """Free a session whose write was answered."""
        self._free.append(session)
