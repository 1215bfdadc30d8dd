"""Counts in a hash keyspace: a short one costs one request to each node, and a long one continues in each shard."""

import pytest

from shardkv_node.reads.long_calls import NODE_COUNT_STEPS, STEP_ROWS
from tests.worlds.waiting import until


def requests_of(db, call):
    """Return the result of a call, and the counts that it has caused in the routers and in each node."""

    def totals():
        status = db.status()
        routers = status["router"]["requests"]["count"]
        return [routers, *(node["requests"]["count"] for _, node in sorted(status["nodes"].items()))]

    before, result, after = totals(), call(), totals()
    routers, *nodes = (new - old for old, new in zip(before, after, strict=True))
    return result, routers, {*nodes}


@pytest.mark.parametrize("direct", [True, False])
def test_a_short_count_sends_one_request_to_each_node(shared_cluster, direct):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace(), direct=direct) as db:
        db.put_many({f"key:{number:03}": "" for number in range(300)})
        expected = 100, 0 if direct else 1, {1}
        until(lambda: requests_of(db, lambda: db.count("key:100", "key:200")) == expected, timeout_s=10)


def test_a_node_finishes_the_shards_of_a_count_that_needs_several_steps(shared_cluster):
    with shared_cluster.client(keyspace=shared_cluster.new_keyspace()) as db:
        db.put_many({f"key:{number}": "" for number in range(20 * STEP_ROWS)})
        until(lambda: requests_of(db, db.count) == (20 * STEP_ROWS, 0, {1}), timeout_s=10)


def test_a_long_count_has_each_key_once(shared_cluster):
    keyspace, crowd = shared_cluster.new_keyspace(), NODE_COUNT_STEPS * STEP_ROWS + 500
    with (
        shared_cluster.client(keyspace=keyspace) as db,
        shared_cluster.client(keyspace=keyspace, direct=False) as routed,
    ):
        keys = [f"m{{one}}{number}" for number in range(crowd)] + [f"{end}{n}" for end in "az" for n in range(200)]
        db.put_many(dict.fromkeys(keys, ""))
        assert {db.count() for _ in range(30)} == {routed.count()} == {len(keys)}
        with db.snapshot() as snapshot:
            assert (snapshot.count(), snapshot.count(prefix="z")) == (len(keys), 200)
