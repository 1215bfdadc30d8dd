"""The payloads of WATCH, and the parts of a cursor. See PROTOCOL.md, and WATCH.md in the node's `watch` package."""

from typing import Annotated

import msgspec

from shardkv.errors import CursorExpired, InvalidArgument, InvalidRange, ShardKVError
from shardkv.limits import Limits
from shardkv.wire.checks import check_range
from shardkv.wire.frames import Message
from shardkv.wire.messages import Bounded, Name, Natural, ShardProblem

PUT, DELETE, EXPIRE = 1, 2, 3
"""Kinds of changes. Stored in change rows: never renumber."""
DROP = 4
"""The kind of a drop of a range in the tokens of its page. Only a request `with_drops` gets it, as the change
(a version between the earlier and the later changes, start, DROP, the shard before the drop, stop or b"")."""

KEEP_MS_MIN, KEEP_MS_MAX = 10_000, 7 * 24 * 3600 * 1000
WAIT_MS_MAX = 120_000
PAGE_BYTES_MAX = 1024 * 1024

Change = tuple[int, bytes, int, int, bytes]
"""Version, key, kind, expiry in ms since 1970 or 0, and value."""
Position = tuple[Natural, Natural]
"""A place in a chain of change rows: shard id and version."""
Reader = Annotated[bytes, msgspec.Meta(max_length=32)]
"""The name of a watcher that confirms what it has stored."""


class WatchPart(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The progress of a watch in the tokens [low, high)."""

    low: int | bytes | None
    """None only in the first call: all tokens that the watched keys can have."""
    high: int | bytes | None
    position: Position | None = None
    """None: not started."""
    frontier: bytes | None = None
    """The first key that is not listed yet. None: nothing is left to list."""
    after: tuple[Natural, bytes] | None = None
    """Version and key of the last change that was taken, if that is beyond `position`."""


class WatchRequest(Message):
    """A request for the changes of [start, stop) that follow `parts`."""

    start: bytes
    stop: bytes | None
    parts: Annotated[list[WatchPart], Bounded]
    keys_only: bool
    keep_ms: int
    wait_ms: Natural
    page_bytes: Natural
    cluster_id: Name | None = None
    shards: Annotated[list[tuple[Natural, Natural]], Bounded] | None = None
    """To a node: shard and epoch of each part."""
    confirm: bool = False
    """Wait for locks but not for changes. Answer with a page for each part, and only as the confirmed primary."""
    reader: Reader = b""
    """Keep changes only until this reader has confirmed them by CONFIRM_HISTORY, and for at most `keep_ms`."""
    with_drops: bool = False
    """Report a drop of a range as a change where that is possible, instead of letting the cursor expire."""


class WatchPage(Message):
    """The events between `part` and `following`, which covers the same tokens: first `changes`, then `listed`."""

    part: WatchPart
    following: list[WatchPart]
    changes: list[Change] = []
    listed: list[Change] = []
    at_head: bool = False


class WatchAnswer(Message):
    pages: list[WatchPage] = []
    groups: list[list[WatchPart]] = []
    """From a router, instead of pages: the same parts, cut at the bounds of shards and grouped by node."""
    problems: list[ShardProblem] = []
    time_ms: int = 0
    """The clock with which the expiries in the pages compare."""
    cluster_id: str | None = None
    """With `groups`."""
    renews: bool = False
    """Whether all nodes keep the range of a waiting call recorded, so that it may wait for more than half of `keep`."""


def check_watch(request: WatchRequest, limits: Limits) -> None:
    """Raise InvalidRange, KeyTooLarge or InvalidArgument for a request that no server accepts."""
    check_range(request.start, request.stop, limits)
    if request.start == request.stop:
        raise InvalidRange("The range of the watch is empty.", hint="Its stop must be above its start.")
    if not KEEP_MS_MIN <= request.keep_ms <= KEEP_MS_MAX:
        raise InvalidArgument(f"`keep` must be from 10 seconds to 7 days, got {request.keep_ms / 1000:g} seconds.")
    if not request.parts:
        raise InvalidArgument("A watch must have at least one part.")
    if request.reader and (request.start or request.stop is not None):
        raise InvalidArgument("A watch that names a reader must cover all keys.")


def has_tokens_like(part: WatchPart, bound: int | bytes) -> bool:
    """Return whether the tokens of a part are of the same kind as the bound of a shard."""
    return type(part.low) is type(bound) and (part.high is None or type(part.high) is type(bound))


def problem_of(shard: int, part: WatchPart, error: ShardKVError) -> ShardProblem:
    """Return why a part cannot be served now."""
    detail = {**error.detail, "start": part.low, "stop": part.high}
    return ShardProblem(shard, error.code, error.message, detail, error.hint)


UNDONE = "undone"
"""The key in the `detail` of a CursorExpired that proves that the shard has never been at the cursor's position."""


def cursor_expired(reason: str, *, is_undone: bool = False) -> CursorExpired:
    return CursorExpired(
        f"The watch cannot continue from its cursor: {reason}",
        detail={UNDONE: True} if is_undone else None,
        hint="Start a new watch with initial=True, and build your state from scratch.",
    )
