"""Ways to break each rule of SHARD_CHANGES.md: by replacing a function of the pure code, or by name in the simulated
node. A test runs seeds until the broken rule is noticed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import msgspec

from shardkv.control import changes, node_steps
from shardkv.control.changes import TransactionBuilder
from shardkv.control.replicas import next_epoch
from shardkv.topology.documents import ShardDocument
from shardkv.wire.messages import MetaTxn
from tests.shardkv.control.sim import Tilt

CALM = Tilt()
LATE = Tilt(slow=0.3, late_s=1.0, duplicates=0.2, fury=0.5)


@dataclass(frozen=True)
class Removal:
    """`names`: rules the simulated node does not keep; `patches`: (where, what, instead) in the real code."""

    names: frozenset[str] = frozenset()
    patches: tuple[tuple[object, str, Callable[..., Any]], ...] = ()
    tilt: Tilt = CALM
    """The weather in which the rule matters."""


@contextmanager
def without(removal: Removal) -> Iterator[frozenset[str]]:
    """The real code without a rule; gives the names for the simulated node."""
    with ExitStack() as stack:
        for where, what, instead in removal.patches:
            stack.enter_context(patch.object(where, what, instead))
        yield removal.names


def _named(*names: str, tilt: Tilt = CALM) -> Removal:
    return Removal(frozenset(names), tilt=tilt)


_commit, _abort = changes.commit, changes.add_abort


def _commit_uncompared(*arguments: Any) -> MetaTxn | None:
    txn = _commit(*arguments)
    return MetaTxn([], txn.puts) if txn is not None else None


def _commit_comparing_one(topology: Any, shard_id: int, change_id: str) -> MetaTxn | None:
    txn = _commit(topology, shard_id, change_id)
    if txn is None:
        return None
    first = f"shards/{changes.carriers(topology, shard_id, change_id)[0].id}"
    return MetaTxn([compare for compare in txn.compares if compare.key == first], txn.puts)


def _abort_of_one(draft: TransactionBuilder, carrying: list[ShardDocument], problem: str) -> None:
    _abort(draft, carrying[-1:], problem)


def _abort_at_the_same_epoch(draft: TransactionBuilder, carrying: list[ShardDocument], problem: str) -> None:
    for shard in carrying:
        draft.put_shard(msgspec.structs.replace(next_epoch(shard, problem), epoch=shard.epoch))


def _without_earlier_lives(shard: ShardDocument, node: str, incarnation: int) -> bool:
    return False


_NO_ABORT_AFTER_RESTART = ((node_steps, "began_before_restart", _without_earlier_lives),)
_AFTER_THE_FENCE = Tilt(ambush=("before commit", "restart before it arrives"), fury=0.2)
_ABORTED_LATE = Tilt(ambush=("before commit", "abort"), fury=0.2)

REMOVALS: dict[str, Removal] = {
    "compared": Removal(patches=((changes, "commit", _commit_uncompared),), tilt=_ABORTED_LATE),
    "both-carriers": Removal(
        patches=((changes, "commit", _commit_comparing_one), (changes, "add_abort", _abort_of_one)),
        tilt=_ABORTED_LATE,
    ),
    "epoch-raised": Removal(
        patches=((changes, "add_abort", _abort_at_the_same_epoch),),
        tilt=Tilt(ambush=("after fence", "abort"), fury=0.2),
    ),
    "resolved-by-txn": _named("resolved-by-txn", tilt=Tilt(ambush=("before commit", "late"), fury=0.2)),
    "read-first": _named("read-first", tilt=_AFTER_THE_FENCE),
    "forward": _named("forward", tilt=LATE),
    "fence-reads": _named(
        "fence-reads", tilt=Tilt(ambush=("commit sent", "source and clients hear nothing"), fury=0.2)
    ),
    "fence-stays": _named("fence-stays", tilt=LATE),
    "fence-durable with abort-after-restart": Removal(
        frozenset(("fence-durable",)), _NO_ABORT_AFTER_RESTART, _AFTER_THE_FENCE
    ),
    "abort-after-restart": Removal(patches=_NO_ABORT_AFTER_RESTART, tilt=_AFTER_THE_FENCE),
    "fence-drains": _named("fence-drains", tilt=Tilt(slow_disk_s=0.3, fury=0.2)),
    "whole-data": _named("whole-data", tilt=Tilt(often="ack cut", fury=0.5)),
    "synced-first": _named("synced-first"),
    "commit-confirmed": _named("commit-confirmed", tilt=Tilt(ambush=("after snapshot", "abort"), fury=0.2)),
    "no-old-directory": _named("no-old-directory", tilt=Tilt(often="old disk")),
}

BACKED_UP: dict[str, Removal] = {
    "fence-durable": _named("fence-durable", tilt=_AFTER_THE_FENCE),
}
"""Rules that another one backs up: nothing happens without one of them."""

NOTICED_AT: dict[str, tuple[int, ...]] = {
    "compared": (0, 3),
    "both-carriers": (0, 1),
    "epoch-raised": (3, 23),
    "resolved-by-txn": (5, 4),
    "read-first": (0, 2),
    "forward": (9,),
    "fence-reads": (6, 10),
    "fence-stays": (1, 0),
    "fence-durable with abort-after-restart": (3,),
    "abort-after-restart": (47,),
    "fence-drains": (2, 1),
    "whole-data": (7,),
    "synced-first": (2, 3),
    "commit-confirmed": (1, 0),
    "no-old-directory": (7,),
}
"""Seeds at which each was noticed when this was written: they make the default run short."""
