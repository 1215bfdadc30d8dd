"""What a shard remembers of its losses through ingest-behinds, drops and merges (F8)."""

from msgspec.structs import replace

from shardkv.control.shards.shard_changes import outcome
from shardkv.topology.documents import Change, Loss, LossDrop, ShardDocument, Underlay, decode_document

LOSS = Loss(0, 100, term=7)
GOLDEN = bytes.fromhex(
    "de0009a2696404a86b65797370616365a473686f70a5737461727400a473746f7064a565706f636803a46e6f6465a26e31a66368616e6765"
    "86a26964a6633066666565a46b696e64a573706c6974a36a6f6200b2736f757263655f696e6361726e6174696f6e02a86368696c6472656e"
    "9109a8756e6465726c617988a6746f6b656e739214c0a7736f757263657381a26e3105a876657273696f6e739192144da57465726d739107"
    "a46b65797392c40161c40162a76561726c6965729183a573746172741ea473746f7028a47465726d03a87465726d5f6d696e08a761747465"
    "6d707402a66c6f737365739184a5737461727400a473746f7064a47465726d07ad6b656570735f64656c65746573c3aa6c6f73735f64726f"
    "70739183a47465726d07a46b65797392c40163c0a6746f6b656e73920032"
)
"""A shard with every field that belongs to a loss. Never change it."""


def child_of(*shards, kind="split", **fields):
    change = Change("c0ffee", kind, job=0, source_incarnation=1, children=[9], **fields)
    (child,) = outcome([replace(shard, change=change) for shard in shards])
    return child


def shard_of(start, stop, *losses):
    return ShardDocument(1 + start, "default", start, stop, 1, "n1", losses=[*losses])


def underlay(start, stop, **fields):
    return Underlay((start, stop), {"n1": 5}, [(start, 1)], [LOSS.term], **fields)


def test_a_stored_shard_with_a_loss_is_read_whole():
    underlay = Underlay((20, None), {"n1": 5}, [(20, 77)], [7], (b"a", b"b"), [Loss(30, 40, 3)], term_min=8, attempt=2)
    change = Change("c0ffee", "split", 0, 2, children=[9], underlay=underlay)
    losses, drops = [Loss(0, 100, 7, keeps_deletes=True)], [LossDrop(7, (b"c", None), (0, 50))]
    shard = ShardDocument(4, "shop", 0, 100, 3, "n1", change=change, losses=losses, loss_drops=drops)
    assert decode_document("shards/4", GOLDEN) == shard


def test_an_ingest_behind_ends_the_loss_only_in_its_tokens_and_only_with_all_keys():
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
    assert shard.loss_drops == [LossDrop(7, (b"", b"c"), (0, 100))]
    assert child_of(shard, underlay=underlay(0, 100)).loss_drops == []
