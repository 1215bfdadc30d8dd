"""Refusals of rows that would hold up the other callers of their frame. Pure.

Their shard is served, so the sender needs no new topology. It sends each row again in a frame of its own, which waits.

    detail = {"transaction": true, "reason": "lock", "slow_replica" or "slow_disk"}

`transaction` marks such a refusal whatever its reason.

The home of a transaction sets the same mark if another shard does not prepare. Its reason is "slow_node" if that node
is connected, and has merely not answered yet.
"""

from shardkv.errors import ShardFenced, ShardKVError, ShardUnavailable

_MARK = "transaction"


def still_locked(key: bytes = b"") -> ShardFenced:
    """Return the error for a plain request that has waited too long for a lock. `key`: the locked one, if known."""
    return ShardFenced(
        "A transaction holds a lock on one of the keys.",
        detail={_MARK: True, "reason": "lock"} | ({"key": key} if key else {}),
        hint="Retry; it ends when all its shards are available.",
    )


def behind_slow_replica() -> ShardFenced:
    """Return the error for the rows of a shared frame that need a lagging follower."""
    return ShardFenced(
        "A replica of the shard answers slowly, so its rows must be sent apart from those of other shards.",
        detail={_MARK: True, "reason": "slow_replica"},
        hint="Retry.",
    )


def behind_slow_disk() -> ShardFenced:
    """Return the error for the rows of a shared frame, some of which wait for the disk."""
    return ShardFenced(
        "Some rows of the request wait for the disk, so each must be sent apart from those of other callers.",
        detail={_MARK: True, "reason": "slow_disk"},
        hint="Retry.",
    )


def slow_to_prepare(message: str) -> ShardUnavailable:
    """Return the error of a home that has stopped waiting for a node."""
    return ShardUnavailable(message, detail={_MARK: True, "reason": "slow_node"})


def waits_for_slow_node(error: ShardKVError) -> bool:
    """Return whether a commit was refused only because a node is slow. A retry gives that node more time."""
    return error.detail.get("reason") == "slow_node"


def is_blocked(error: ShardKVError) -> bool:
    """Return whether a shard that is served has refused a request, because it waits for something else.

    That includes the home of a transaction, if another of its shards is unavailable.
    """
    return bool(error.detail.get(_MARK))


def must_retry_alone(error: ShardKVError) -> bool:
    """Return whether the refused rows should be sent again at once, in frames that they share with no other caller."""
    return isinstance(error, ShardFenced) and is_blocked(error)
