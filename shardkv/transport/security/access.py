"""Who may do what: the right that each admin command needs, and what the grants of a user allow. Pure.

Invariant: a command without an entry here is for the owner alone. `shardkv.wire.operations` has the other rights.
"""

from collections.abc import Iterable, Sequence
from itertools import repeat

from shardkv.errors import AuthError
from shardkv.topology.users import CLUSTER_RIGHTS, DATA_RIGHTS, Grant
from shardkv.wire.access_scope import AccessScope
from shardkv.wire.checks import next_prefix
from shardkv.wire.frames import Call
from shardkv.wire.messages import READING_VERBS, Op, decode_admin
from shardkv.wire.operations import OWNER, operation_of
from shardkv.wire.transactions import Range

VERB_RIGHTS = {
    **dict.fromkeys(READING_VERBS, "monitor"),
    **dict.fromkeys(("backup_view", "backup_done", "follow_done", "mark_cache"), "backup"),
    "follow_ended": "admin",
    **dict.fromkeys(("standby_summary", "supersede", "note_location", "note_rival"), "backup"),
    **dict.fromkeys(("set_role", "confirm_role", "note_stopped_source", "copy_user"), "admin"),
    **{f"restore_{step}": "admin" for step in ("begin", "place", "loaded", "underlay", "swap", "end", "document")},
    **dict.fromkeys(("add_node", "remove_node", "forget", "rebalance", "compact", "change_settings"), "admin"),
    **dict.fromkeys(("move_shard", "split_shard", "merge_shards", "create_keyspace", "drop_keyspace"), "admin"),
    **dict.fromkeys(("set_replicas", "plan_recovery", "recover", "accept_clock", "forget_loss", "compare"), "admin"),
    **dict.fromkeys(("set_default_replicas", "set_size", "confirm_size", "remove_host", "drop_range"), "admin"),
    **dict.fromkeys(("remove_nodes", "resize", "set_partition"), "admin"),
    **dict.fromkeys(("pause_job", "resume_job", "cancel_job", "set_rate"), "admin"),
    **dict.fromkeys(("users", "add_user", "remove_user", "rotate_user", "grant", "revoke"), "admin"),
}
"""The right that each command of META_ADMIN needs."""

OPEN_RIGHTS = frozenset((*DATA_RIGHTS, "monitor"))
"""What every client may do in a cluster that does not require users."""
SHOWN_BYTES_MAX = 200
"""How much of a refused key an error repeats."""
_INCLUDED = {"write": DATA_RIGHTS, "admin": (*DATA_RIGHTS, *CLUSTER_RIGHTS)}


class Rights:
    """What one peer may do. `everywhere`: rights for the whole cluster, besides those in `grants`."""

    def __init__(self, user: str = "", grants: Iterable[Grant] = (), everywhere: Iterable[str] = ()) -> None:
        self.user = user
        self.everywhere = set(everywhere)
        self._prefixes: dict[tuple[str, str], tuple[bytes, ...]] = {}
        for grant in grants:
            for right in _INCLUDED.get(grant.right, (grant.right,)):
                if grant.right in CLUSTER_RIGHTS:
                    self.everywhere.add(right)
                elif grant.right in DATA_RIGHTS:
                    self._prefixes[right, grant.keyspace] = (*self.prefixes(right, grant.keyspace), grant.prefix)
        self.whole_keyspaces = {keyspace for _, keyspace in self._prefixes if b"" in self.prefixes("write", keyspace)}
        """The keyspaces in which the user may write, and so read, every key."""

    def prefixes(self, right: str, keyspace: str) -> tuple[bytes, ...]:
        """Return the prefixes of the keys that it may read or write."""
        return (b"",) if right in self.everywhere else self._prefixes.get((right, keyspace), ())

    def check_keys(self, right: str, keyspace: str, keys: Sequence[bytes]) -> None:
        """Raise AuthError unless grants cover the keyspace and each key."""
        prefixes = self.prefixes(right, keyspace)
        if b"" not in prefixes and not (prefixes and all(map(bytes.startswith, keys, repeat(prefixes)))):
            key = next((key for key in keys if not key.startswith(prefixes)), b"")
            raise self.denial(right, keyspace, f"the key {_shown(key)}" if key else "all keys")

    def check_range(self, right: str, keyspace: str, start: bytes, stop: bytes | None) -> None:
        """Raise AuthError unless grants cover all of [start, stop). A transaction joins ranges that touch."""
        covered_to = start
        for prefix in sorted(self.prefixes(right, keyspace)):
            if prefix > covered_to:
                break
            end = next_prefix(prefix)
            if end is None or (stop is not None and stop <= end):
                return
            covered_to = max(covered_to, end)
        raise self.denial(right, keyspace, _range_text(start, stop), "A range must lie within these prefixes. ")

    def may_see(self, keyspace: str, start: bytes, stop: bytes | None) -> bool:
        """Return whether it may learn the bounds of a range that another client uses."""
        try:
            self.check_keys("read", keyspace, [start])
            self.check_range("read", keyspace, start, stop)
        except AuthError:
            return False
        return True

    def check_transaction(
        self, keyspace: str, written: Sequence[bytes], read: Sequence[bytes], ranges: Iterable[Range]
    ) -> None:
        """Raise AuthError unless it may write these keys, and read those keys and ranges."""
        if written:
            self.check_keys("write", keyspace, written)
        self.check_keys("read", keyspace, read)
        for start, stop in ranges:
            self.check_range("read", keyspace, start, stop)

    def check_scope(self, right: str, keyspace: str, scope: AccessScope) -> None:
        """Raise AuthError unless grants cover all that a call can reach."""
        if scope.written:
            self.check_keys("write", keyspace, scope.written)
        if scope.keys:
            self.check_keys(right, keyspace, scope.keys)
        for start, stop in scope.ranges:
            self.check_range(right, keyspace, start, stop)

    def denial(self, right: str, keyspace: str | None = None, refused: str = "", advice: str = "") -> AuthError:
        """Return the error for a request that needs this right. `refused`: the key or range that no prefix covers."""
        if right == OWNER or not self.user:
            return not_owner()
        hint = "See `shardkv user grant --help`."
        if keyspace is None:
            return AuthError(f"User {self.user!r} does not have the right {right!r}.", hint=hint)
        if prefixes := self.prefixes(right, keyspace):
            shown = ", ".join(repr(prefix)[1:] for prefix in prefixes[:5]) + (", ..." if len(prefixes) > 5 else "")
            message = f"In keyspace {keyspace!r}, user {self.user!r} may {right} only keys that start with {shown}"
            return AuthError(f"{message}, but not {refused}.", hint=advice + hint)
        return AuthError(f"User {self.user!r} may not {right} keyspace {keyspace!r}.", hint=hint)

    def denial_of_shard(self) -> AuthError:
        """Return the error for a request for a shard whose keyspace this peer may not know."""
        message = f"User {self.user!r} may not read or write the keyspace of this shard."
        return AuthError(message, hint="See `shardkv user grant --help`.")


def _shown(key: bytes) -> str:
    return repr(key[:SHOWN_BYTES_MAX])[1:] + "..." * (len(key) > SHOWN_BYTES_MAX)


def _range_text(start: bytes, stop: bytes | None) -> str:
    if stop == next_prefix(start):
        return f"all that start with {_shown(start)}" if start else "all keys"
    return f"the range from {_shown(start)} to {'the end' if stop is None else _shown(stop)}"


def not_owner() -> AuthError:
    return AuthError(
        "Only the owner of this cluster may do that.",
        hint="Do it as the user who started the cluster, on its machine, or with its secret (SHARDKV_SECRET_FILE).",
    )


def right_of(call: Call) -> str:
    """Return the right that a call needs. Raises InvalidArgument."""
    if call.op == Op.META_ADMIN:
        return VERB_RIGHTS.get(decode_admin(call.payload)["verb"], OWNER)
    return operation_of(call).right
