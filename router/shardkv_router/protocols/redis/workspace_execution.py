"""Runs a list of commands on a workspace, in slices, so that a long one does not hold up other connections."""

from collections.abc import Collection, Sequence
from itertools import chain
from typing import Any

from shardkv_router.protocols.redis.parser import Words
from shardkv_router.protocols.redis.replies import RedisError, wrong_arity
from shardkv_router.protocols.redis.strings import DIVISIBLE, exists, mset, msetnx
from shardkv_router.protocols.redis.transaction import OnWorkspace
from shardkv_router.protocols.redis.workspace import Workspace
from shardkv_router.protocols.steps import SLICE_ITEMS, Steps, in_slices, let_others_run

COMMAND_WORDS = 32
"""Cost of a command in addition to its words, expressed in words. The slowest, INCRBYFLOAT, takes up to 0.1 ms."""

Commands = Sequence[tuple[OnWorkspace, Words]]


def run_on_workspace(
    workspace: Workspace, commands: Commands, watched: Collection[bytes]
) -> Steps[tuple[Workspace, list[Any]]]:
    """Return the workspace, and the result or RedisError of each command. It also observes the watched keys."""
    results, work = list[Any](), 0
    if watched:
        yield from in_slices([*watched], lambda keys: [*map(workspace.peek, keys)])
    for run, words in commands:
        if work > SLICE_ITEMS:
            work = yield from let_others_run(0)
        work += COMMAND_WORDS + len(words)
        try:
            if len(words) > SLICE_ITEMS and run in DIVISIBLE:
                results.append((yield from _run_divided(run, workspace, words)))
            elif len(words) > SLICE_ITEMS and run is msetnx:
                results.append((yield from _long_msetnx(workspace, words)))
            else:
                results.append(run(workspace, words))
        except RedisError as error:
            results.append(error.with_traceback(None))
    return workspace, results


def _run_divided(run: OnWorkspace, workspace: Workspace, words: Words) -> Steps[Any]:
    """Run a command on slices of its words. The short one is first, so that MSET refuses an odd number at once."""
    first = 2 + (len(words) - 2) % SLICE_ITEMS
    results = [run(workspace, words[:first])]
    results += yield from in_slices(words[first:], lambda some: run(workspace, [words[0], *some]))
    if isinstance(results[0], list):
        return [*chain(*results)]
    return sum(results) if isinstance(results[0], int) else results[0]


def _long_msetnx(workspace: Workspace, words: Words) -> Steps[bool]:
    """Run a long MSETNX in slices."""
    if len(words) % 2 == 0:
        raise wrong_arity(words[0])
    workspace.inseparable.append(keys := list(words[1::2]))
    if (yield from _run_divided(exists, workspace, [words[0], *keys])):
        return False
    yield from _run_divided(mset, workspace, words)
    return True
