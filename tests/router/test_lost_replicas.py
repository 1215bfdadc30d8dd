"""The error for an unavailable shard names nodes that answer, but have lost their data."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from shardkv.limits import DEFAULT_LIMITS
from shardkv.transport.address import parse_address
from shardkv.wire.hello import Identity
from shardkv_router.node_calls import NodeLinks
from tests.shardkv.control.world import replicated_book


@pytest.mark.parametrize("start", [(None, 1), ("cluster", 2)], ids=["before it joins", "after"])
@pytest.mark.parametrize(("store", "missing"), [("s-n2", []), ("empty", ["n2"])])
async def test_a_node_is_missing_until_it_has_registered_with_its_data(start, store, missing):
    book = replicated_book("abc", shards=1)
    links = NodeLinks(me=lambda: Identity("router", "r"), limits=DEFAULT_LIMITS, on_usable=lambda: None)
    for name, node in book.topology.nodes.items():
        hello = Identity("node", name, *(start if name == "n2" else ("cluster", 1))).hello()
        links.peers[name] = SimpleNamespace(
            addresses=[parse_address(node.address)], connected=True, writable=True, remote=hello
        )
    links.update(book.topology)
    assert links.unavailable(book.shard(1)).detail["missing"] == ["n2"]
    links.peers["n2"].remote = Identity("node", "n2", "cluster", 2).hello()
    book.put(**{"nodes/n2": replace(book.topology.nodes["n2"], incarnation=2, store_id=store)})
    links.update(book.topology)
    assert links.unavailable(book.shard(1)).detail["missing"] == missing
