"""The transactions of Redis clients beside a node of the last release, which commits fewer keys."""

import pytest
from redis import Redis, ResponseError

from tests.releases.launched_cluster import old_cluster
from tests.worlds.releases import LAST
from tests.worlds.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

OPERATIONS_MAX = 50


def test_a_large_multi_is_refused_whole_until_all_nodes_are_upgraded(tmp_path):
    def refusal_of(count, value):
        with Redis("127.0.0.1", cluster.port, socket_timeout=120) as db, db.pipeline() as pipeline:
            keys = [f"key:{number}" for number in range(count)]
            for key in keys:
                pipeline.set(key, value)
            try:
                pipeline.execute()
            except ResponseError as error:
                assert value not in map(db.get, keys)
                return str(error)
            assert {*map(db.get, keys)} == {value}
            return ""

    with old_cluster(LAST, tmp_path, config=f"[limits]\noperations_max = {OPERATIONS_MAX}\n") as cluster:
        cluster.installation.upgrade()
        for name in "meta", "router-1", "router-2", "node-1":
            cluster.run(f"cluster restart {name}")
        cluster.run("cluster wait")
        assert refusal_of(OPERATIONS_MAX, b"small") == ""
        assert "until node-2 runs the new release" in refusal_of(OPERATIONS_MAX + 1, b"refused")
        cluster.run("cluster restart node-2")
        cluster.run("cluster wait")
        until(lambda: refusal_of(10 * OPERATIONS_MAX, b"large") == "", timeout_s=60)
