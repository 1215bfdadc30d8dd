"""Remembers what admin commands have removed, so that a repeated command differs from one with a misspelled name.

Each removal has an entry `removals/DIGEST`, whose value is the msgpack map `{"format": 1}`. The digest is the 64-bit
XXH3, in hexadecimal, of the JSON list of its command and its IDENTITY. Every client may read the entries, so they name
nothing.

Invariant: an entry only adds `was_removed` to the detail of a refusal. Without it, a repeated command fails.
"""

from typing import Any

import msgspec
from xxhash import xxh3_64_hexdigest

from shardkv.control.commands.commands import AdminCommand, CommandResult
from shardkv.control.state.cluster_state import ClusterState
from shardkv.errors import InvalidArgument
from shardkv.servers.metadata.store import StoreView
from shardkv.wire.messages import MetaPut, MetaTxn

REMOVALS = "removals/"
REMOVING_VERBS = ("drop_keyspace", "remove_user", "revoke", "forget")
KEPT = 200
DELETES_MAX = 2
"""Old entries deleted per transaction, whose size is limited."""
IDENTITY = ("name", "right", "keyspace", "prefix")
"""The arguments that say what is removed."""


def remembered(view: StoreView, verb: str, command: AdminCommand) -> AdminCommand:
    """Return a command that also records its removal. Its refusal of something `missing` then says if it was there."""

    def remove(cluster: ClusterState, arguments: dict[str, Any], wall_ms: int) -> CommandResult:
        identity = msgspec.json.encode([verb, *map(arguments.get, IDENTITY)], enc_hook=repr)
        key = REMOVALS + xxh3_64_hexdigest(identity)
        keys = [entry.key for entry in view.entries(REMOVALS)]
        try:
            txn, reply = command(cluster, arguments, wall_ms)
        except InvalidArgument as error:
            if error.detail.get("missing"):
                error.detail["was_removed"] = key in keys
            raise
        oldest = [each for each in keys if each != key][: 1 - KEPT][:DELETES_MAX]
        puts = [MetaPut(key, msgspec.msgpack.encode({"format": 1})), *(MetaPut(each, None) for each in oldest)]
        return MetaTxn(txn.compares, [*txn.puts, *puts]), reply

    return remove
