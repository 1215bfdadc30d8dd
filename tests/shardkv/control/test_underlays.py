"""What a shard remembers of its losses through underlays, drops and merges (F8)."""

from msgspec.structs import replace

from shardkv.control.shards.shard_changes import outcome
from shardkv.topology.documents import Change, Loss, LossDrop, ShardDocument, Underlay

LOSS = Loss(0, 100, term=7)


def child_of(*shards, kind="split", **fields):
    change = Change("c0ffee", kind, job=0, source_incarnation=1, children=[9], **fields)
    (child,) = outcome([replace(shard, change=change) for shard in shards])
    return child


def shard_of(start, stop, *losses):
    return ShardDocument(1 + start, "default", start, stop, 1, "n1", losses=[*losses])


def underlay(start, stop, **fields):
    return Underlay((start, stop), {"n1": 5}, [(start, 1)], [LOSS.term], **fields)


def test_an_underlay_ends_the_loss_only_in_its_tokens_and_only_with_all_keys():
    later, earlier = Loss(0, 100, term=9), Loss(30, 40, term=3)
    shard = shard_of(0, 100, LOSS, later)
    assert child_of(shard, underlay=underlay(20, 100)).losses == [later, Loss(0, 20, 7)]
    assert child_of(shard, underlay=underlay(0, 100, earlier=[earlier])).losses == [later, earlier]
    assert child_of(shard, underlay=underlay(0, 100, keys=(b"a", b"b"))).losses == shard.losses


def test_a_merge_does_not_return_the_loss_to_a_half_that_has_its_keys_back():
    restored = child_of(shard_of(0, 50, LOSS), underlay=underlay(0, 50))
    assert restored.losses == []
    assert child_of(restored, shard_of(50, 100, LOSS), kind="merge").losses == [Loss(50, 100, 7)]


def test_drops_are_remembered_for_as_long_as_the_loss():
    assert child_of(shard_of(0, 100), drop=(b"a", b"b")).loss_drops == []
    shard = child_of(child_of(shard_of(0, 100, LOSS), drop=(b"", b"b")), drop=(b"", b"c"))
    assert shard.loss_drops == [LossDrop(7, (b"", b"c"))]
    assert child_of(shard, underlay=underlay(0, 100)).loss_drops == []
