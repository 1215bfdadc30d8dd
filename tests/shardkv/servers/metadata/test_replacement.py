"""When an empty directory may take over the name of a node."""

import pytest

from shardkv.control.shards import replicas, shard_changes
from shardkv.control.shards.meta_txn import MetaTxnBuilder
from shardkv.errors import StoreMismatch
from shardkv.servers.metadata import replacement
from shardkv.wire.hello import Identity
from tests.shardkv.control.world import replicated_book


async def test_the_target_of_a_move_does_not_vouch_for_an_only_copy(monkeypatch):
    async def serves(node, me, timeout_s):
        return node.name == "n2"

    monkeypatch.setattr(replacement, "_serves", serves)
    book = replicated_book("ab", shards=1, replicas=1)
    builder = MetaTxnBuilder(book.topology)
    shard_changes.begin_move(builder, book.shard(1), "n2", change="c0ffee", job=1)
    assert book.apply(builder.txn())
    book.put(**{"shards/1": replicas.with_isr(book.shard(1), ["n1", "n2"])})
    assert replicas.next_epoch(book.shard(1), "Node n1 restarted.").holders == ["n1"]
    with pytest.raises(StoreMismatch, match="last in-sync copy"):
        await replacement.check_replacement(book.topology, "n1", lambda: Identity("node", "n1"))
