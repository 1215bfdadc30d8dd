"""The stored format of logs, number 1. Pure.

    log.1:{NAME}:entry:POSITION          the value of an entry
    log.1:{NAME}:generation:GENERATION   empty; one for each generation but the first, which is 0
    log.1:{NAME}:trimmed                 the position of the last entry that was trimmed

    NAME         the name, with %25 for % and %7D for }; a single % if it is empty
    POSITION     GENERATION, and the 20 hex digits that `append` adds (wire/appends.py)
    GENERATION   8 hex digits

For example, `log.1:{room:1}:entry:0000000000000100000000070000`.

The digits of `append` are a version of the shard, so after an import they may start below those of the entries. The
node then refuses the append (T52), and the client starts the next generation. For the node to notice that in a log that
was trimmed completely, the key of the last trimmed entry stays, with an empty value. So a position that a reader has
got is at or before the mark, or its key exists. If neither holds, the log was dropped, or has lost its end.

Every append requires that its generation exists and the next one does not, so an outdated client cannot append below
the end. These keys sort after the entries, and so stay in the shard of the log's end when a range is split.
"""

import re
from typing import NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.wire.spans import next_prefix
from shardkv.write_batch import pack_text

_BEFORE_NAME = b"log.1:{"
"""The start of every key of a log, with the number of the format. Never renumber."""
_AFTER_NAME = b"}:"
_POSITION = re.compile(r"[0-9a-f]{28}")
ORIGIN = "0" * 28
"""The position before the first entry of every log."""


class LogGeneration(NamedTuple):
    """A generation of a log, as a client has last seen it."""

    number: int
    version: int
    """The version of its key; 0 for the first generation, which has none."""


FIRST_GENERATION = LogGeneration(0, 0)


class LogKeys:
    """The keys of one log."""

    __slots__ = ("entries", "entries_stop", "generations", "root", "trimmed")

    def __init__(self, name: str) -> None:
        escaped = pack_text(name, "log's name").replace(b"%", b"%25").replace(b"}", b"%7D") or b"%"
        self.root = root = _BEFORE_NAME + escaped + _AFTER_NAME
        self.entries = root + b"entry:"
        self.entries_stop = next_prefix(self.entries)
        self.generations = root + b"generation:"
        self.trimmed = root + b"trimmed"

    def entry(self, position: str) -> bytes:
        return self.entries + position.encode()

    def after(self, position: str) -> bytes:
        """Return the start of a scan of the entries after a position."""
        return self.entry(position) + b"\0"

    def position_in(self, key: bytes) -> str:
        return key[len(self.entries) :].decode(errors="replace")

    def prefix_of(self, generation: LogGeneration) -> bytes:
        """Return the prefix for `append`."""
        return b"%s%08x" % (self.entries, generation.number)

    def generation(self, number: int) -> bytes:
        return b"%s%08x" % (self.generations, number)

    def generation_in(self, key: bytes, version: int) -> LogGeneration:
        return LogGeneration(int(key[len(self.generations) :], 16), version)

    def conditions_of(self, generation: LogGeneration) -> dict[bytes, int]:
        """Return the versions that keys have while this generation is the last one."""
        conditions = {self.generation(generation.number + 1): 0}
        if generation.number:
            conditions[self.generation(generation.number)] = generation.version
        return conditions


def to_position(position: object, argument: str) -> str:
    """Check a position. It may be bytes, as `get` returns a stored one. Raises InvalidArgument."""
    text = position.decode(errors="replace") if isinstance(position, bytes) else position
    if not isinstance(text, str) or not _POSITION.fullmatch(text):
        raise InvalidArgument(
            f"`{argument}` must be a position in a log, which is a string of 28 hex digits; got {position!r:.60}.",
            hint="Pass the result of the log's `append` or `last`, or the `position` of a read or an entry.",
        )
    return text
