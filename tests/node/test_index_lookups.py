"""What one node adds to a scan with `follow`. The simulation removes its rules: see removals/tables.py."""

from contextlib import asynccontextmanager

from shardkv.errors import InvalidArgument
from shardkv.wire.messages import Follow, Op, Page, ScanRequest
from shardkv_node.writes.claims.queue import Claim, Purpose
from tests.node.world import ask, put, serving, tag_in


@asynccontextmanager
async def tagged(tmp_path):
    async with serving(tmp_path) as world:
        world.tag = tag_in(world, 1)
        yield world


async def fill(world, *names):
    """Store an entry for each name, and the rows "a" and "b"."""
    for number, name in enumerate(names):
        await world.ask(put(b"%sentry%d" % (world.tag, number), value=name))
    await world.ask(put(world.tag + b"a", world.tag + b"b", world.tag + b"guard", value=b"v" * 100))


async def targets(world, follow, *, page_bytes=1 << 20, keys_only=False):
    scan = ScanRequest(world.tag + b"entry", world.tag + b"f", False, keys_only, 10, page_bytes, [(1, 1)])
    scan.follow = follow
    page = await ask(world, Op.SCAN, scan, Page.decode)
    return page if isinstance(page, Exception) else page.targets


async def test_values_that_name_no_row_of_a_served_shard_have_no_target(tmp_path):
    async with tagged(tmp_path) as world:
        elsewhere = tag_in(world, 2) + b"a"
        await world.ask(put(elsewhere, shard=2))
        await fill(world, world.tag + b"a", world.tag + b"absent", elsewhere, b"", world.tag + bytes(70_000))
        assert await targets(world, Follow(b"")) == [b"v" * 100, None, b"v", None, None]
        assert await targets(world, None) is None
        assert isinstance(await targets(world, Follow(b""), keys_only=True), InvalidArgument)


async def test_targets_count_as_bytes_of_the_page(tmp_path):
    async with tagged(tmp_path) as world:
        await fill(world, b"a", b"b")
        entries = 2 * len(world.tag + b"entry0" + b"a")
        for room, count in (200, 2), (199, 1), (99, 0):
            found = await targets(world, Follow(world.tag), page_bytes=entries + room)
            assert found == [b"v" * 100] * count + [None] * (2 - count)


async def test_a_locked_row_is_left_out_and_a_guard_must_be_confirmed(tmp_path):
    async with tagged(tmp_path) as world:

        def lock(name):
            tablet = world.node._ownership.period_of(1).tablet
            world.node._service._claims.restore(Claim(Purpose.LOCK, tablet, exclusive={world.tag + name}))

        await fill(world, b"a", b"b")
        guards = [tag_in(world, 2), world.tag + b"guard"]
        assert await targets(world, Follow(world.tag, guards, b"w" * 100)) is None
        assert await targets(world, Follow(world.tag, guards[:1], b"")) is None
        lock(b"a")
        assert await targets(world, Follow(world.tag, guards, b"v" * 100)) == [None, b"v" * 100]
        lock(b"guard")
        assert await targets(world, Follow(world.tag, guards, b"v" * 100)) is None
