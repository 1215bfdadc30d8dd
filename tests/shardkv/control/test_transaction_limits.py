"""The transactions of large clusters fit the default limits of etcd."""

import msgspec
import pytest

from shardkv.control.controller import Controller
from shardkv.control.jobs import job_steps
from shardkv.control.state import job_documents, keyspaces
from shardkv.servers.metadata.admin_handlers import EXPIRED_DELETES_MAX
from shardkv.topology.documents import FEATURES, NodeDocument
from tests.shardkv.control.world import Book, commit


def apply_within_limits(book, txn):
    assert max(len(txn.compares), len(txn.puts)) + 1 + EXPIRED_DELETES_MAX <= 128
    assert len(msgspec.msgpack.encode(txn)) < 1_500_000
    assert book.apply(txn)


@pytest.mark.parametrize(
    "shape",
    [
        {"shards": 400},
        {"partition": "range", "split_at": [bytes([number]) * 65_536 for number in range(18)]},
        pytest.param({"shards": 65_536}, marks=[pytest.mark.long, pytest.mark.timeout(900)]),
        pytest.param({"shards": 16_384, "replicas": 3}, marks=[pytest.mark.long, pytest.mark.timeout(900)]),
    ],
)
def test_a_keyspace_on_200_nodes_is_created_and_dropped(shape):
    book = Book(*(f"node-{number}" for number in range(200)), shards=0)
    apply_within_limits(book, keyspaces.create_keyspace(book.topology, "wide", **shape))
    while txn := keyspaces.place_piece(book.topology):
        apply_within_limits(book, txn)
    book.topology.keyspace("wide").check()
    apply_within_limits(book, keyspaces.drop_keyspace(book.topology, "wide"))
    while txn := keyspaces.drop_piece(book.topology, is_held=lambda _: False, unreported=lambda _: set()):
        apply_within_limits(book, txn)
    assert not book.topology.shards


def test_a_plan_that_is_too_large_for_one_document_runs_in_stages(monkeypatch):
    monkeypatch.setattr(job_steps, "PLAN_BYTES_MAX", 40)
    book, ids = Book("a", shards=20), map(str, range(1000))
    book.put(**{"nodes/b": NodeDocument("b", "s", 1, "b:1", 1, features=FEATURES)})
    book.apply(job_documents.submit_rebalance(book.topology, 0))
    controller = Controller(lambda: next(ids))
    for _ in range(30):
        for node in "ab":
            controller.on_report(book.report(node), 0)
        for txn in controller.tick(book.topology, 0, 1):
            book.apply(txn)
        for shard in list(book.topology.shards.changing.values()):
            book.apply(commit(book.topology, shard.id, shard.change.id))
        assert len(book.topology.jobs[1].moves) <= 4
    assert (book.topology.jobs[1].state, book.topology.shards.per_node) == ("done", {"a": 10, "b": 10})
