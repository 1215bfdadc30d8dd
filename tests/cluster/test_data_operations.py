"""Compare-and-set, incr, ttl, count and delete_range on a real cluster, in hash and range mode, on stores so small that
they flush and compact all the time. `test_killed_processes.py` has some of it while processes die.
"""

import asyncio
import random
from functools import partial

import pytest

from shardkv import AsyncClient, Client, WriteBatch
from shardkv.errors import (
    ConditionFailed,
    InvalidArgument,
    InvalidNumber,
)
from tests.cases import long_only
from tests.cluster.threads import in_threads
from tests.worlds.cluster import ClusterWorld
from tests.worlds.waiting import until

THREADS = 8
Connect = partial[Client[bytes]]


@pytest.fixture(scope="module", params=["hash", *long_only("range")])
def connect(request: pytest.FixtureRequest, shared_cluster: ClusterWorld) -> Connect:
    """Open a client of this module's own keyspace."""
    keyspace = shared_cluster.new_keyspace(request.param, shards=6)
    return partial(Client, shared_cluster.address, keyspace=keyspace, timeout=30)


def churn(db: Client[bytes], name: str) -> None:
    """Writes that make every store flush and compact."""
    for turn in range(3):
        db.put_many({f"{first}{name}-{number}": "x" * 1000 for first in "5aMz" for number in range(turn, 80)})


@pytest.mark.long
def test_counting_by_compare_and_set_loses_no_step(connect: Connect) -> None:
    steps = 12
    with connect() as db:
        db.delete("counter")

        def count() -> None:
            done = 0
            while done < steps:
                found = db.get("counter", with_version=True)
                try:
                    if found is None:
                        db.put("counter", "1", if_absent=True)
                    else:
                        db.put("counter", str(int(found[0]) + 1), if_version=found[1])
                    done += 1
                except ConditionFailed as error:
                    assert error.detail["found"] != error.detail["expected"]

        in_threads(*[count] * THREADS, lambda: churn(db, "cas"))
        assert db.get("counter") == b"%d" % (THREADS * steps)


def test_only_one_of_many_gets_what_must_be_absent(connect: Connect) -> None:
    with connect() as db:
        for turn in range(10):
            won: list[int] = []

            def take(turn: int = turn, won: list[int] = won) -> None:
                try:
                    won.append(db.put(f"lock-{turn}", "mine", if_absent=True))
                except ConditionFailed as error:
                    assert error.detail["expected"] == 0 < error.detail["found"]

            in_threads(*[take] * THREADS)
            assert len(won) == 1
            assert db.get(f"lock-{turn}", with_version=True) == (b"mine", won[0])


@pytest.mark.long
def test_incr_from_many_clients_sums_exactly(connect: Connect) -> None:
    sums: list[int] = []

    def blocking() -> None:
        with connect() as db:
            sums.extend([db.incr("sum") for _ in range(25)])

    async def many() -> None:
        async with AsyncClient(*connect.args, **connect.keywords) as db:
            for _ in range(5):
                sums.extend(await asyncio.gather(*[db.incr("sum") for _ in range(20)]))

    with connect() as db:
        db.delete("sum")
        in_threads(*[blocking] * 4, lambda: asyncio.run(many()), lambda: churn(db, "incr"))
        assert sorted(sums) == list(range(1, 201))
        assert db.get("sum") == b"200"
        assert db.incr("sum", -201) == -1
        db.put("sum", "many")
        with pytest.raises(InvalidNumber, match=r"'many'.*Nothing was written"):
            db.incr("sum")


def test_what_has_a_time_to_live_is_gone_everywhere_when_it_ends(connect: Connect) -> None:
    with connect() as db:
        db.delete_range(prefix="ttl-")
        db.put("ttl-stays", "v", ttl=3600)
        db.put_many({f"ttl-{number}": "v" for number in range(20)}, ttl=1)
        assert db.incr("ttl-n", 5, ttl=3600) == 5
        seen = db.put("ttl-seen", "v", ttl=1)
        churn(db, "ttl")
        until(lambda: db.get("ttl-0") is None and db.get("ttl-seen") is None, what="they end")
        assert [key for key, _ in db.scan(prefix="ttl-")] == [b"ttl-n", b"ttl-stays"]
        assert db.count(prefix="ttl-") == 2
        assert set(db.get_many([f"ttl-{number}" for number in range(20)]).values()) == {None}
        with pytest.raises(ConditionFailed) as caught:
            db.put("ttl-seen", "w", if_version=seen)
        assert caught.value.detail["found"] == 0
        db.put("ttl-seen", "w", if_absent=True)
        assert db.delete("ttl-0") is False
        db.put("ttl-stays", "v")
        assert db.delete_range(prefix="ttl-") == 3


def test_a_batch_under_conditions_is_made_whole_or_not_at_all(connect: Connect) -> None:
    with connect() as db:
        db.delete_many(["{o7}state", "{o7}total", "{o7}log"])
        seen = db.put("{o7}state", "new")
        batch = WriteBatch()
        batch.put("{o7}total", "5")
        batch.put("{o7}log", "x")
        with pytest.raises(ConditionFailed):
            db.write(batch, if_versions={"{o7}state": seen + 1})
        assert db.get_many(["{o7}total", "{o7}log"]) == {"{o7}total": None, "{o7}log": None}
        version = db.write(batch, if_versions={"{o7}state": seen, "{o7}total": 0})
        assert db.get_many(["{o7}total", "{o7}log"], with_version=True) == {
            "{o7}total": (b"5", version),
            "{o7}log": (b"x", version),
        }
        scattered = WriteBatch()
        for first in "5aMz\u00ff":
            for number in range(5):
                scattered.put(f"{first}scattered-{number}", "v")
        with pytest.raises(InvalidArgument, match=r"must be in one shard; these are in \d: .* is in shard") as caught:
            db.write(scattered, if_versions={"{o7}state": seen}, atomic=False)
        assert len(caught.value.detail["shards"]) > 1
        assert db.count("5scattered", "5scattered~") == 0
        assert db.write(scattered) is None


def random_key(rng: random.Random) -> bytes:
    return rng.choice([b"", b"5", b"a", b"M", b"mm", b"z", b"\xff"]) + b"model%04d" % rng.randrange(3000)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_count_and_delete_range_equal_a_model(connect: Connect, seed: int) -> None:
    rng = random.Random(seed)
    with connect() as db:
        db.delete_range(all=True)
        rows: dict[bytes, int] = {}

        def inside(low: bytes, high: bytes | None) -> list[bytes]:
            return sorted(key for key in rows if low <= key and (high is None or key < high))

        for _ in range(12):
            puts = [random_key(rng) for _ in range(400)]
            db.put_many(dict.fromkeys(puts, b"x" * 200))
            rows.update(dict.fromkeys(puts, 0))
            low, high = sorted((random_key(rng), random_key(rng)))
            assert db.count() == len(rows)
            assert db.count(low, high) == len(inside(low, high))
            assert db.count(prefix=low[:2]) == sum(key.startswith(low[:2]) for key in rows)
            if rng.random() < 0.5:
                gone = inside(low, high)
                assert db.delete_range(low, high) == len(gone)
            else:
                limit = rng.randrange(1, 300)
                before = inside(low, None)
                assert db.delete_range(low, limit=limit, all=True) == min(limit, len(before))
                left = set(db.scan(low, keys_only=True))
                gone = [key for key in before if key not in left]
                assert len(gone) == min(limit, len(before))
            for key in gone:
                del rows[key]
            assert list(db.scan(keys_only=True)) == sorted(rows)
