"""B5: a bulk load skips few versions, so that those of a cluster with daily loads stay below 2^53 for years."""

from shardkv import Admin
from shardkv_node.bulk import bulk_load
from shardkv_node.engine.rows.columns import SEQNO_BITS


def test_a_load_skips_four_terms(shared_cluster, tmp_path):
    (tmp_path / "rows.csv").write_text("id\n1\n")
    name, terms = shared_cluster.new_keyspace(shards=1), []
    with Admin(shared_cluster.address) as admin, shared_cluster.client(keyspace=name, timeout=60) as db:
        for _ in range(2):
            bulk_load(admin, tmp_path / "rows.csv", name, key="id", shards=1, replace=True, build_dir=tmp_path)
            terms.append(db.put("1", "written") >> SEQNO_BITS)
        admin.drop_keyspace(name)
    assert terms[1] - terms[0] == 4
