"""What the table of Redis commands says about each command is what its function does."""

import random
from contextlib import suppress

from shardkv.limits import Limits
from shardkv_router.protocols.redis.replies import RedisError
from shardkv_router.protocols.redis.strings import DIVISIBLE
from shardkv_router.protocols.redis.table import find_command
from shardkv_router.protocols.redis.workspace import Row, Workspace
from tests.router.protocols.commands import KEYS, ON_KEYS, Commands


def runs():
    """Yield the words, the entry and the resulting workspace of random commands. Half of the keys exist."""
    commands = Commands(random.Random(0), now_s=0)
    stored = dict.fromkeys(KEYS[::2], Row(b"1", ttl_ms=1000, version=1))
    for shape in ON_KEYS.split(",") * 20:
        words = [word if isinstance(word, bytes) else str(word).encode() for word in commands.one(shape, wrong=0)]
        with suppress(RedisError):
            command, workspace = find_command(words), Workspace(stored, Limits(), now_ms=0)
            command.on_workspace(workspace, words)
            yield words, command, workspace


def test_the_flags_of_a_command_are_true():
    """The comparison with a real Redis can miss each of these mistakes."""
    checked = 0
    for words, command, workspace in runs():
        keys = {*workspace.observed, *workspace.changes}
        if workspace.changes:
            assert command.writes, f"A read-only script could run {words}."
        if command.one_key:
            assert keys <= {words[1]}, f"A pipeline could reorder {words}."
        if workspace.changes and len(keys) > 1 and command.on_workspace not in DIVISIBLE:
            assert keys in map(set, workspace.inseparable), f"The shards of {words} could be written separately."
            checked += 1
    assert checked
