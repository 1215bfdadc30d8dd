"""Whatever nodes and the network do: each row is applied as often as its caller is told, and each request ends in time.

Seeds are fixed; `pytest -m long` runs many more.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from shardkv.wire.frames import Read, Write
from shardkv_node.engine.writes import dedupe
from tests.cases import long_only
from tests.router.sim import KEYS, QUIET, Faults, Sim, run_virtually, simulate


@pytest.mark.parametrize("seed", [0, *long_only(1, 2)])
def test_every_row_is_applied_as_often_as_its_caller_is_told(seed: int) -> None:
    async def story() -> None:
        sim = await simulate(seed, rounds=25)
        assert sim.changes.keys() == {"move", "split", "merge"}

    run_virtually(story())


@pytest.mark.parametrize(
    ("rule", "without"),
    [
        ("find", lambda *_: None),  # a node remembers no write
        ("known_rows", lambda record, keys: [True] * len(keys)),  # each row of a write it remembers is a repetition
        ("stale_write_error", lambda *_: None),  # a write that its caller has left behind is still applied
    ],
)
@pytest.mark.long
def test_without_a_rule_for_retried_writes_rows_are_applied_twice_or_lost(
    monkeypatch: pytest.MonkeyPatch, rule: str, without: Callable[..., object]
) -> None:
    monkeypatch.setattr(dedupe, rule, without)
    with pytest.raises(AssertionError, match=r"applied|sum|^\(b'"):
        for seed in range(20):
            run_virtually(simulate(seed, rounds=25))


def one_of_each_shard(sim: Sim) -> dict[bytes, str]:
    """A key of each shard, and its node."""
    return {shard.start or KEYS[0]: shard.node for shard, _ in sim.shards.values()}  # type: ignore[misc]


def test_a_stopped_node_delays_only_its_own_rows() -> None:
    async def story() -> None:
        sim = Sim(1, QUIET)
        nodes = one_of_each_shard(sim)
        stopped = min(nodes.values())
        sim.nodes[stopped].stopped = True
        came = await sim.ask(Read(0, 0, 0, None, [*nodes], apart=True), timeout_s=2)
        for node, took_s, error in zip(nodes.values(), came.took_s, came.errors, strict=True):
            assert (took_s < 0.06) == (error is None) == (node != stopped)
            assert node != stopped or 1.85 < took_s < 2

    run_virtually(story())


@pytest.mark.parametrize("timeout_s", [0.2, 0.3, 0.5, 1.0])
@pytest.mark.parametrize("trouble", ["stopped", "away", "fenced"])
def test_every_request_is_answered_before_its_deadline(timeout_s: float, trouble: str) -> None:
    async def story() -> None:
        sim = Sim(2, QUIET)
        for shard, _ in sim.shards.values():
            sim.nodes[shard.node].stopped = trouble == "stopped"
            sim.peers[shard.node].writable = trouble != "away"
            if trouble == "fenced":
                sim.nodes[shard.node].ownership.fence(shard.id, 2)
        write = Write(0, 0, 0, None, b"s" * 16, 1, 1, KEYS, KEYS)
        for rows in (Read(0, 0, 0, None, KEYS), Read(0, 0, 0, None, KEYS, apart=True), write):
            came = await sim.ask(rows, timeout_s)
            assert all(came.errors)

    run_virtually(story())


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", range(100, 200))
def test_it_is_so_also_when_everything_goes_wrong_all_the_time(seed: int) -> None:
    faults = Faults(cut=0.06, cut_after=0.05, refused=0.08, slow=0.08, lost=0.01, change_every_s=0.03)

    async def story() -> None:
        await simulate(seed, writers=12, rounds=40, faults=faults)

    run_virtually(story())
