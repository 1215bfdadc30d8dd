"""An atomic batch is one plain write if its keys are in one shard, and otherwise a transaction. Without I/O.

The client's routes are only a hint. The plain write has `expected`, so a router refuses it whole if it spans shards.
Without routes, a large batch starts as a transaction, so that it is not sent twice, unless its keys have one tag.

Invariant: the transaction starts only when no copy of the plain write was applied, or can still be.
"""

from msgspec.structs import replace

from shardkv.client.core.calls import WriteCall
from shardkv.errors import BatchTooLarge, ConditionFailed, DiskFull, InvalidArgument, KeyspaceFull, ShardKVError
from shardkv.limits import KIB, Limits
from shardkv.topology.tokens import hash_tokens
from shardkv.topology.view import KeyspaceView
from shardkv.wire.checks import DELETE, VERSION_MAX
from shardkv.wire.frames import Reply, Write, Written
from shardkv.wire.transactions import FRAME_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES

KEYS_SAMPLED = 32
"""Sending a plain write routes all its keys again. A key that the sample has missed costs only a round trip."""
RESENT_BYTES_MAX = 64 * KIB
"""Sending a larger batch twice would cost more than a needless commit within one shard."""
_ATOMIC_HINT = "Nothing of the batch was applied. With atomic=False, each shard applies or refuses its own part."


class OneShardBatchCall(WriteCall):
    """The plain write of an atomic batch. If it fails with `needs_transaction`, it has had no effect.

    The shard may split while the outcome is unknown. The write cannot be sent again then, so the call asks for its
    outcome: it retries the first key alone, with a condition that never holds. The node answers with the recorded
    result, or records a refusal that also ends all copies in flight.
    """

    needs_transaction = False

    def __init__(self, rows: Write) -> None:
        super().__init__(bound_to_one_shard(rows))
        self._batch = rows

    def on_reply(self, reply: Reply) -> None:
        error = reply.problems[0].error() if type(reply) is Written and reply.problems else None
        if error is not None and self._rules_out_plain_write(error):
            self.on_refusal(error)
        else:
            super().on_reply(reply)

    def on_refusal(self, error: ShardKVError) -> None:
        if not self._rules_out_plain_write(error):
            super().on_refusal(error)
        elif self._may_have_been_applied():
            keys = self._batch.keys[:1]
            self.rows = replace(self._batch, kinds=DELETE, keys=keys, values=[b""], ttl_ms=0, expected=[VERSION_MAX])
            self.unknown, self.error, self._gathered, self._requested = frozenset([0]), None, None, None
        else:
            self.needs_transaction = True
            super().on_refusal(error)

    def counts(self) -> tuple[int, int, int]:
        applied, refused, unknown = super().counts()
        rows = 1 if self.rows is self._batch else len(self._batch.keys)
        return applied * rows, refused * rows, unknown * rows

    def _may_have_been_applied(self) -> bool:
        return bool(self.unknown) and self.rows is self._batch

    def _rules_out_plain_write(self, error: ShardKVError) -> bool:
        """A transaction may also fit a limit that the plain write exceeds, since it counts each key once."""
        if self.rows is not self._batch:
            return isinstance(error, ConditionFailed)
        return isinstance(error, BatchTooLarge) or (isinstance(error, InvalidArgument) and "shards" in error.detail)


def bound_to_one_shard(rows: Write) -> Write:
    """Change a write so that it is refused if it spans shards, and return it."""
    if rows.expected is None and len(rows.keys) > 1:
        rows.expected = [None] * len(rows.keys)
    return rows


def starts_as_transaction(rows: Write, view: KeyspaceView | None, limits: Limits) -> bool:
    """Return whether the batch spans shards, according to the routes. Without routes: whether a large one may."""
    keys = rows.keys
    if len(keys) == 1:
        return False
    key_bytes = sum(map(len, keys))
    size = key_bytes + sum(map(len, rows.values))
    is_large = size > RESENT_BYTES_MAX
    if view is None:
        return is_large and len({*hash_tokens(keys)}) > 1 and _surely_fits_a_commit(size + key_bytes, len(keys), limits)
    routes = view.routes_of(keys if is_large else [*keys[:: 1 + len(keys) // KEYS_SAMPLED], keys[-1]])
    return routes.count(routes[0]) < len(routes)


def _surely_fits_a_commit(size: int, rows: int, limits: Limits) -> bool:
    """A commit has a further row for its home. What does not fit may still be a plain write in one shard."""
    size += ROW_OVERHEAD_BYTES * (rows + 1) + limits.key_bytes_max + FRAME_OVERHEAD_BYTES
    return rows <= limits.operations_max and size <= limits.frame_bytes_max


def name_the_option(error: ShardKVError) -> None:
    """Add `atomic=False` to the hint if the transaction of a batch was refused, but its parts might be accepted."""
    if isinstance(error, DiskFull | KeyspaceFull | BatchTooLarge) or "processes" in error.detail:
        error.hint = f"{error.hint} {_ATOMIC_HINT}".lstrip()
