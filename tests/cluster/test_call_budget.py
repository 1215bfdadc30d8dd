"""How many Python functions run for one operation, in client, router and node together: what decides the speed of all
three, and unlike time does not depend on the machine."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from shardkv import Client, WriteBatch
from shardkv.base.kernels import why_uncompiled
from tests.cluster.call_counts import count_calls, total_calls
from tests.worlds import counting
from tests.worlds.cluster import ClusterWorld, cluster_world

TRIES_MAX = 20
MANY = {f"many:{number:03}": "x" * 100 for number in range(100)}
BUDGETS: dict[str, tuple[int, Callable[[Client], object]]] = {
    "put": (88, lambda db: db.put("k", "v")),
    "get": (62, lambda db: db.get("k")),
    "put_many of 100": (120, lambda db: db.put_many(MANY)),
    "get_many of 100": (87, lambda db: db.get_many(list(MANY))),
    "scan of 10 rows over 16 shards": (400, lambda db: list(db.scan(limit=10))),
}
"""More than a change needs is a reason to look at it, not to raise the number."""

pytestmark = pytest.mark.skipif(why_uncompiled() is not None, reason="the budgets are those of the compiled modules")


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    directory = tmp_path_factory.mktemp("budget")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(counting.__path__[0])))
        patch.setenv("CALLS_DIRECTORY", str(directory))
        with cluster_world(directory, "--nodes", "1", config='[engine]\ndurability = "interval"\n') as world:
            yield world


@pytest.mark.parametrize("operation", BUDGETS)
def test_an_operation_keeps_to_its_budget_of_calls(world: ClusterWorld, operation: str) -> None:
    """The best of several tries counts: on a busy machine, a reply sometimes comes in two reads."""
    budget, run = BUDGETS[operation]
    with world.client(direct=False) as db:
        db.put_many(MANY | {"k": "v"})
        for _ in range(20):
            run(db)
        tries = []
        while len(tries) < TRIES_MAX and (not tries or total_calls(tries[-1]) > budget):
            tries.append(count_calls(world, lambda: run(db)))
    assert min(map(total_calls, tries)) <= budget, tries


def test_an_atomic_batch_in_one_shard_runs_the_functions_of_a_plain_write(world: ClusterWorld) -> None:
    """It has a few more checks, but nothing for each key, and no transaction."""
    batch = WriteBatch()
    batch.put_many(["{tag}" + key for key in MANY], MANY.values())
    with world.client(direct=False) as db:
        atomic, plain = (
            min(total_calls(count_calls(world, partial(db.write, batch, **options))) for _ in range(3))
            for options in ({}, {"atomic": False})
        )
    assert atomic <= plain + 15
