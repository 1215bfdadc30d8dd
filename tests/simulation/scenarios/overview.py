"""The operator can see how far long work is, whether it is stuck, and which keys are hot."""

import asyncio
from functools import partial
from itertools import pairwise

from shardkv import AsyncClient, Client
from shardkv.wire.frames import route_of
from shardkv_node.disk_reads import DiskReads
from shardkv_node.replication import consistency_check
from tests.simulation.story import FOREVER_S, Story, expect
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS, Shape
from tests.simulation.world.scheduler import rng

DATA_BYTES = 1_200_000
RATE_BYTES_S = 100_000


def _filled(**shape):
    story = Story(Shape(**shape), refill_bytes_s=RATE_BYTES_S)
    story.clients.stop()
    with Client(ROUTERS, timeout=10) as db:
        for batch in range(30):
            db.put_many({b"data:%d:%d" % (batch, row): rng.randbytes(DATA_BYTES // 600) for row in range(20)})
    story.admin.compact()
    scheduler.run(2)
    return story


def _follow(look):
    """Return what `look` returns twice a second, with the time, from its first result to its last."""
    seen, end = [], scheduler.peek() + 60
    while scheduler.peek() < end and ((work := look()) or not seen):
        seen += [(scheduler.peek(), work)] if work else []
        scheduler.run(0.5)
    expect(len(seen) > 8, "The status shows no progress.")
    return seen


def _expect_steady_progress(seen, rate_bytes_s):
    ended_at = seen[-1][0]
    # A shard counts with the share of its copies that is sent, and the size of a copy is an estimate at first.
    step_back = max(a.bytes_done - b.bytes_done for (_, a), (_, b) in pairwise(seen))
    expect(step_back < DATA_BYTES / 1000, f"The progress goes back by {step_back} bytes.")
    at, middle = seen[len(seen) // 2]
    expect(0.25 < middle.bytes_done / middle.bytes_total < 0.8, f"It is not half done: {middle}.")
    expect(0.8 < middle.bytes_total / DATA_BYTES < 1.3, f"The total is wrong: {middle}.")
    expect(0.5 < middle.bytes_s / rate_bytes_s < 1.6, f"The rate is wrong: {middle}.")
    expect(0.4 < middle.eta_s / (ended_at - at) < 2.5, f"It took {ended_at - at:.1f} s more: {middle}.")


def status_follows_a_handover():
    story = Story(Shape(shards=2))
    story.clients.stop()
    for _ in range(6):
        story.admin.status()
        _, heir, _ = story.replicas_of_first_shard()
        job = story.admin.move_shard(1, heir)
        story.wait(lambda: story.replicas_of_first_shard()[0] == heir)  # noqa: B023
        serving = story.cluster.machines[heir].process._ownership.tablets
        story.wait(partial(serving.__contains__, route_of(1, story.cluster.topology.shards[1].epoch)))
        scheduler.run(0.05)
        keyspaces = story.admin.status().keyspaces
        expect(all(each.fully_replicated == each.shards for each in keyspaces), "A healthy cluster looks degraded.")
        story.admin.wait_job(job.id)
    return story


def a_wiped_node_shows_its_progress_over_all_shards():
    story = _filled(shards=12)
    story.faults.lose_disk("node-3", 0.1)
    seen = _follow(lambda: next(iter(story.admin.status().repairs), None))
    _expect_steady_progress(seen, RATE_BYTES_S)
    last = seen[-1][1]
    expect((last.node, last.shards) == ("node-3", 12) and last.shards_done > 6, f"The shards are wrong: {last}.")
    return story


def a_stuck_repair_has_no_rate_and_no_time_left():
    story = _filled(shards=12)
    story.faults.lose_disk("node-3", 0.1)
    while not any(repair.shards_done for repair in story.admin.status().repairs):
        scheduler.run(0.5)
    story.faults.cut_links([("node-3", "node-1"), ("node-3", "node-2")], FOREVER_S)
    scheduler.run(8)
    [repair] = story.admin.status().repairs
    expect(repair.bytes_done and (repair.bytes_s, repair.eta_s) == (0, None), f"It seems to advance: {repair}.")
    return story


def new_replicas_are_the_progress_of_their_job():
    story = _filled(shards=12, replicas=1)
    story.admin.set_replicas("default", 3)

    def look():
        status = story.admin.status()
        expect(not status.repairs, "New replicas count as a repair.")
        return next(iter(status.jobs), None)

    _expect_steady_progress(_follow(look), 3 * RATE_BYTES_S)
    return story


def a_comparison_reports_bytes_within_a_shard():
    story = _filled(shards=1)
    read = DiskReads.run

    async def read_slowly(disk, work):
        await asyncio.sleep(0.05)
        return await read(disk, work)

    consistency_check.STEP_ROWS, DiskReads.run = 20, read_slowly  # so that a small shard takes as long as a large one
    reports = []
    [comparison] = story.admin.verify(on_bytes=lambda *report: reports.append(report))
    DiskReads.run = read
    total = reports[0][1]
    expect(any(0 < done < 0.9 * total for done, _ in reports), f"It shows only whole shards: {reports}.")
    expect(0.95 < comparison.bytes_done / DATA_BYTES < 1.1, f"The compared bytes are wrong: {comparison}.")
    expect(reports == sorted(reports) and reports[-1] == (total, total), f"The progress is wrong: {reports}.")
    return story


def _keep_reading(keys):
    """Read each key ten times a second. Returns the function that stops that."""
    is_running = [True]

    async def program():
        async with AsyncClient(ROUTERS, timeout=10) as db:
            while is_running:
                await asyncio.gather(asyncio.sleep(0.1), *map(db.get, keys))

    scheduler.Loop("reader").create_task(program())
    scheduler.run(0.5)
    return is_running.clear


def _expect_no_sample(story):
    nodes = [each.process for each in story.cluster.machines.values() if each.runs and each.process]
    expect(all(node._server.meter.observer is None for node in nodes), "A node still samples.")


def a_sample_follows_its_keys_through_a_split():
    story = Story(Shape(partition="range", split_at=(b"m",)))
    story.clients.stop()
    stop = _keep_reading([b"a:1", b"h:1", b"z:1"])
    shard, jobs = story.admin.shards("default")[0], []

    def split(passed_s):
        if passed_s > 1 and not jobs:
            jobs.append(story.admin.split_shard(shard.id, at=b"e"))

    found = story.admin.hot_keys(shard=shard.id, seconds=10, on_progress=split)
    stop()
    expect(story.admin.job(jobs[0].id).state == "done", "The split has not finished during the sample.")
    rates = {each.key: each.reads_s for each in found.keys_by_calls}
    expect(rates.keys() == {b"a:1", b"h:1"} and all(7 < rate < 11 for rate in rates.values()), f"It is wrong: {found}.")
    _expect_no_sample(story)
    return story


def a_sample_names_the_node_that_it_misses():
    story = Story(Shape(replicas=1, shards=3))
    story.clients.stop()
    view = story.cluster.topology.keyspaces["default"]
    key = next(key for key in (b"key-%d" % number for number in range(99)) if view.shard_for(key).node != "node-2")
    stop = _keep_reading([key])
    story.faults.pause("node-2", 6)
    found = story.admin.hot_keys(seconds=2)
    stop()
    expect([*found.silent] == ["node-2"] and 5 < found.keys_by_calls[0].reads_s < 12, f"It is wrong: {found}.")
    scheduler.run(5)
    _expect_no_sample(story)
    return story
